name: app

x-service: &service
  image: arpanet2-lab
  stop_grace_period: 0s
  volumes: [/usr:/usr:ro, /lib:/lib:ro, /lib64:/lib64:ro, ./nginx.conf:/nginx.conf:ro]

services:
  db:
    <<: *service
    user: nobody
    command:
      - sh
      - -ec
      - |
        cd $$(ls -d /usr/lib/postgresql/*/bin | tail -n 1)
        ./initdb --no-sync -U app /tmp/db
        echo host all all all trust > /tmp/db/pg_hba.conf
        exec ./postgres -D /tmp/db -h '*' -k /tmp
    # Passes only if the container resolves its own name while it is starting.
    healthcheck: {test: [CMD, /bin/nc, db, "5432", -e, "true"], interval: 1s, retries: 100}
  cache:
    <<: *service
    command: redis-server --protected-mode no
  api:
    <<: *service
    command:
      - sh
      - -ec
      - |
        cd $$(ls -d /usr/lib/postgresql/*/bin | tail -n 1)
        row=$$(./psql -Ath db -U app -c "select 'row'" postgres)
        number=$$(redis-cli -h cache incr instances)
        echo "$$row $$number" > /tmp/hostname
        exec /bin/httpd -f -p 8000 -h /tmp
  proxy:
    <<: *service
    command: nginx -e stderr -c /nginx.conf
    depends_on: [api]
    ports: ["8080:80"]

networks:
  default:
    driver: arpanet
    ipam: {driver: arpanet, config: [{subnet: 10.3.0.0/16}]}
