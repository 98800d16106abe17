name: site

services:
  traefik:
    image: arpanet2-lab
    command: [/traefik, --providers.docker.exposedByDefault=false, --entryPoints.web.address=:80, --global.checkNewVersion=false]
    ports: ["8080:80"]
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro
      # The lab's image has neither the program nor its loader.
      - ./traefik:/traefik:ro
      - /lib64/ld-linux-x86-64.so.2:/lib64/ld-linux-x86-64.so.2:ro
  web:
    image: arpanet2-lab
    command: [sh, -c, "hostname > /tmp/index.html; exec httpd -f -p 8000 -h /tmp"]
    stop_grace_period: 0s
    labels:
      traefik.enable: "true"
      traefik.http.routers.web.rule: PathPrefix(`/`)
      traefik.http.services.web.loadbalancer.server.port: "8000"
