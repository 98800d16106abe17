# The measured project of Compose. It has a URL, a job, a secret, a volume, and a group with a leader.
name: shop

x-server: &server
  image: arpanet2-lab
  init: true
  restart: unless-stopped
  command: [sh, -c, "seq 200; exec httpd -f -v -p 8000 -h /etc"]
x-member: &member {arpanet.port: "8000", arpanet.group: db, arpanet.leader: "tcp:8001"}

services:
  web:
    <<: *server
    scale: 2
    environment: {VERSION: "${VERSION:-1}"}
    configs: [key]
    labels: {arpanet.url: https://shop.example.com, arpanet.port: "8000", arpanet.job.report: "0 3 1 1 * echo hello"}
  db1:
    <<: *server
    command: [sh, -c, "seq 200 | tee /data/rows; httpd -p 8001 -h /etc; exec httpd -f -p 8000 -h /etc"]
    volumes: [data:/data]
    labels: {<<: *member, arpanet.node: node2}
  db2:
    <<: *server
    labels: {<<: *member, arpanet.node: node3}

configs:
  key: {content: Apples}
volumes:
  data:
