// Deploys the image in its argument. `npm run build` generates the types in api.d.ts.

import createClient from "openapi-fetch";
import { Agent, setGlobalDispatcher } from "undici";
import type { paths } from "./api.js";

setGlobalDispatcher(new Agent({ connect: { socketPath: "/run/arpanet2/agent.sock" }, headersTimeout: 0 }));
const client = createClient<paths>({ baseUrl: "http://agent" });
const spec = { name: "wiki/web", container: { image: process.argv[2] } };
const { data, error, response } = await client.POST("/v1/deployments/wait", { body: { spec } });
if (error) {
  console.error(`status ${response.status}: ${error.message}`);
  process.exit(1);
}
console.log(data.deployment.running, "running");
