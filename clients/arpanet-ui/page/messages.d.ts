// The JSON that the server sends. Its Rust types are in src/, arpanet-client and arpanet-core.

export interface ErrorReport {
  kind: string;
  message: string;
  hint?: string | null;
}

export interface Member {
  address: string;
  name: string;
  role: string;
  state: "alive" | "suspect" | "down";
  drained?: boolean;
  labels?: Record<string, string>;
}

export interface Resources {
  cpus: number;
  cpu_used_percent: number;
  memory_bytes: number;
  memory_used_bytes: number;
  disk_bytes: number;
  disk_used_bytes: number;
}

export interface NodeDetails extends Member {
  endpoint?: string | null;
  version?: string | null;
  rtt_ms?: number | null;
  path_mtu?: number | null;
  resources?: Resources | null;
}

export interface Instance {
  id: string;
  service: string;
  node: string;
  ip: string;
  port: number;
  tags: string[];
  health: "passing" | "starting" | "critical" | "suspended";
}

export interface ShownContainer {
  name: string;
  id: string;
  image: string | null;
  program: string | null;
  state: "created" | "running" | { exited: { code: number } };
  failure: string | null;
  engine_health: string | null;
  created: number;
  addresses: { ip: string; net: string | null; names: string[] }[];
  service: string | null;
  checks: { probe: string; interval_s: number; fall: number }[];
  ports: string[];
  ingress: string[];
  constraint: string | null;
  placement: string | null;
  labels: Record<string, string>;
  problems: string[];
}

export interface Health {
  state: "passing" | "starting" | "failing";
  why?: string | null;
}

export interface NetworkDetails {
  name: string;
  net: string;
  driver?: string | null;
  removed?: boolean;
  problems?: { message: string; hint: string }[];
}

export interface IngressPort {
  port: string;
  service: string;
  connections?: number | null;
  prefers_local: boolean;
  instances: { node: string; container: string; address: string; state: string }[];
  problems: { node: string; container?: string | null; message: string; hint: string }[];
}

export interface UrlStatus {
  url: string;
  service: string;
  port: number;
  running: number;
  certificate: { expires: number; validity: string; is_own: boolean } | null;
  order_error: { message: string; hint: string } | null;
  lacks_directives?: true;
}

export interface BackupSummary {
  name: string;
  schedule: string | null;
  count: number;
  /** Only the latest one. */
  backups: { time: number; bytes: number; node: string | null }[];
  failure: { message: string } | null;
  damage: { message: string } | null;
  is_overdue: boolean;
  is_restoring?: boolean;
  awaits_restore: boolean;
}

export interface Changes {
  earlier_image?: string;
  variables?: string[];
  files?: string[];
  settings?: string[];
  omitted: number;
}

export interface Revision {
  number: number;
  image: string;
  image_id: string;
  deployed_at: number;
  node: string;
  changes?: Changes;
  rollback_to?: number;
  has_failed?: true;
}

export interface ReleasedService {
  name: string;
  change: string;
  revision: Revision;
}

export interface FailedDeploy {
  failed_at: number;
  node: string;
  cause: string;
  services: { name: string; change: string; image: string; changes?: Changes }[];
}

export interface Release {
  number: number;
  name?: string;
  deployed_at: number;
  node: string;
  is_rollback?: true;
  rollback_to?: number;
  services: ReleasedService[];
  failed_deploys?: FailedDeploy[];
}

export interface Replica {
  node: string;
  name: string;
  state: string;
  reason: string | null;
  cause?: string;
}

export interface Application {
  name: string;
  project: string | null;
  running: number;
  expected: number;
  containers: Replica[];
  deploy?: { kind: string; state: string; replaced: number; total: number };
  history?: Revision[];
}

export interface JobRun {
  started: number;
  container: string;
  outcome: string;
  cause?: string | null;
}

export interface JobStatus {
  service: string;
  name: string;
  schedule: string;
  timezone: string;
  next?: number | null;
  running?: JobRun | null;
  last?: JobRun | null;
  missed?: { cause: string; is_open?: boolean } | null;
}

export interface Gap {
  message: string;
}

export interface LogLine {
  /** As in RFC 3339. */
  time?: string | null;
  replica: string;
  revision?: number | null;
  stream: string;
  text: string;
}

export interface ServiceLog {
  lines: LogLine[];
  omitted: number;
  gaps: Gap[];
}

export interface ShownRequest {
  /** As in RFC 3339. */
  time: string;
  service: string;
  method: string;
  host: string;
  path: string;
  status: number;
  duration_ms: number;
  error: string | null;
}

export interface RecentRequests {
  requests: ShownRequest[];
  gaps: Gap[];
}

export interface RequestSummary {
  start: number;
  requests: number;
  server_errors: number;
  p95_ms?: number | null;
}

export interface Activity {
  services: { service: string; minutes?: RequestSummary[] }[];
  gaps?: Gap[];
}

export interface Details {
  node: { address: string; name: string };
  stack: { overlay: string; discovery: string; runtime: string };
  nodes: NodeDetails[];
  stopped_nodes: NodeDetails[];
  disconnected_nodes: string[];
  relayed_nodes?: Record<string, RelayedPath>;
  downtimes_s: Record<string, number>;
  groups?: { id: string; members: { node: string; container: string; role: string }[] }[];
  networks: NetworkDetails[];
  ingress: IngressPort[];
  urls: UrlStatus[];
  backups: BackupSummary[];
  jobs: JobStatus[];
  problems: {
    kind: string;
    level: "failure" | "warning" | "note";
    message: string;
    detail?: string | null;
    hint: string;
    subjects: { kind: string; id: string }[];
    projects: string[];
  }[];
}

export interface RelayedPath {
  relay_name: string;
}

export interface NodeLinks {
  node: string;
  disconnected: string[];
  relayed?: Record<string, RelayedPath>;
  error?: ErrorReport | null;
}

export type Message =
  | { type: "resync" }
  | { type: "synced" }
  | ({ type: "member"; removed: boolean } & Member)
  | { type: "service"; instance: Instance; removed: boolean }
  | { type: "application"; service: Application; removed: boolean }
  | { type: "container"; node: string; container: ShownContainer; removed: boolean }
  | { type: "health"; node: string; container: string; health: Health; removed: boolean }
  | ({ type: "details" } & Details)
  | { type: "links"; links: NodeLinks[] }
  | { type: "lost"; error: ErrorReport };

export interface Step {
  stage: string;
  outcome: "passes" | "stops" | "unknown";
  finding: string;
  hint?: string | null;
}

export interface Diagnosis {
  from: string;
  to?: string | null;
  is_reachable: boolean;
  steps: Step[];
}
