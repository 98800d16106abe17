# member.py adds the member's name and addresses. The password is in PGPASSWORD, because Patroni's own setting fails on `$$`.
scope: db
log: {deduplicate_heartbeat_logs: true}
etcd3: {hosts: "127.0.0.1:2379", use_proxies: true}
restapi:
  listen: 0.0.0.0:8008
  # Only members may request changes, such as a switchover.
  allowlist: [127.0.0.1]
  allowlist_include_members: true

bootstrap:
  # These settings apply to a new or restored database. Change a running one with `patronictl edit-config`, too.
  dcs:
    # The shortest lease that Patroni accepts. It must cover loop_wait + 2 * retry_timeout.
    ttl: 20
    loop_wait: 1
    retry_timeout: 9
    # A commit waits for a standby, even if none is up, and only that standby can take over.
    synchronous_mode: true
    synchronous_mode_strict: true
    # That standby has every acknowledged write. The default of 1 MB would keep it from taking over during a bulk load.
    maximum_lag_on_failover: 1000000000000
    # By default, a standby would wait for 5 minutes while a crashed primary recovers.
    primary_start_timeout: 15
    postgresql:
      use_pg_rewind: true
      remove_data_directory_on_rewind_failure: true
      parameters:
        max_connections: 100

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /var/lib/postgresql/pgdata
  use_unix_socket: true
  use_unix_socket_repl: true
  authentication:
    superuser: {username: postgres}
    replication: {username: postgres}
  basebackup: {checkpoint: fast}
  pg_hba:
    - local all,replication all trust
    # This method uses SCRAM, except for a role that has brought an MD5 password in a dump.
    - host all,replication all all md5
  parameters:
    unix_socket_directories: /var/run/postgresql
    # Commits wait this long for a synchronous standby whose host has died, until the other standby replaces it.
    wal_sender_timeout: 10s
    # A broken standby must not fill the disks of the others. If it needs more WAL than this, it copies all data again.
    max_slot_wal_keep_size: 10GB
    # ALTER SYSTEM would change only one member.
    allow_alter_system: "off"
