# PostgreSQL on three hosts. Clients connect to `db`, which is the primary. See docs/guides/postgres.md.
x-member: &member
  build: .
  # Patroni hangs at a stop unless the first process reaps its PostgreSQL.
  init: true
  restart: unless-stopped
  stop_grace_period: 1m
  environment: {PGPASSWORD: "${DB_PASSWORD:?}"}
  healthcheck: {test: [CMD, curl, -sS, --fail-with-body, "127.0.0.1:8009/health"], interval: 2s, timeout: 10s, start_period: 2m}
  labels:
    arpanet.group: db
    arpanet.leader: "http:8008/primary"
    arpanet.group.replace: "true"
    arpanet.failover: "false"
    arpanet.backup: ${DB_BACKUP:-daily}
    arpanet.backup.dump: pg_dumpall -U postgres
    arpanet.backup.load: psql -U postgres

services:
  db1:
    <<: *member
    command: [python3, /usr/local/lib/member.py, db1]
    volumes: ["db1:/var/lib/postgresql"]
    networks: {default: {}, db-peers: {aliases: [db1-peer]}}
  db2:
    <<: *member
    command: [python3, /usr/local/lib/member.py, db2]
    volumes: ["db2:/var/lib/postgresql"]
    networks: {default: {}, db-peers: {aliases: [db2-peer]}}
  db3:
    <<: *member
    command: [python3, /usr/local/lib/member.py, db3]
    volumes: ["db3:/var/lib/postgresql"]
    networks: {default: {}, db-peers: {aliases: [db3-peer]}}

volumes: {db1: {}, db2: {}, db3: {}}

networks:
  # etcd has no password, so it listens only in this network. Let no other service join it.
  db-peers: {internal: true}
