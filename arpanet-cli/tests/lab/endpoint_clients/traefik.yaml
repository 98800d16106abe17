name: site

services:
  traefik:
    image: arpanet2-lab
    command: [/traefik, --providers.docker.exposedByDefault=false, --entryPoints.web.address=:80, --global.checkNewVersion=false]
    ports: ["8080:80"]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro", "./traefik:/traefik:ro"]
  web:
    image: arpanet2-lab
    command: [sh, -c, "hostname > /tmp/index.html; exec httpd -f -p 8000 -h /tmp"]
    stop_grace_period: 0s
    labels:
      traefik.enable: "true"
      traefik.http.routers.web.rule: PathPrefix(`/`)
      traefik.http.services.web.loadbalancer.server.port: "8000"
