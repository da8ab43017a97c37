# Three nodes with TLS and tokens, Prometheus and Grafana, on one machine:
#   docker compose --file deploy/docker/compose.yaml up --detach
# Nodes answer at https://localhost:8101 … 8103, Grafana at http://localhost:3000.
# See deploy/compose.md.
name: cute

x-hardened: &hardened
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *hardened
  image: cute-logger:latest
  depends_on:
    secrets: { condition: service_completed_successfully }
  restart: unless-stopped
  stop_grace_period: 75s
  tmpfs: ["/tmp:uid=10001,gid=10001"]
  ulimits: { nofile: 65536 }
  deploy: { resources: { limits: { memory: 1g } } }
  healthcheck:
    test:
      - CMD
      - python
      - -c
      - |
        import http.client, ssl  # unlike urllib, it ignores HTTPS_PROXY
        ours = ssl.create_default_context(cafile="/secrets/ca.pem")
        node = http.client.HTTPSConnection("localhost", 8101, context=ours, timeout=5)
        node.request("GET", "/livez")
        raise SystemExit(node.getresponse().status != 200)
    interval: 10s
    start_period: 60s

x-settings: &settings
  CUTE_CLUSTER: n1=n1:9101,n2=n2:9101,n3=n3:9101
  CUTE_HTTP: 0.0.0.0:8101
  # The published ports, for Kafka clients on the host; remove it for clients in this network.
  CUTE_KAFKA_ADVERTISE: n1=localhost:8101,n2=localhost:8102,n3=localhost:8103
  CUTE_TLS_CA: /secrets/ca.pem
  CUTE_ROOT_TOKEN_FILE: /secrets/root-token
  # For commands that run in a node's container.
  CUTE_SERVER: https://localhost:8101
  CUTE_CA: /secrets/ca.pem

x-client: &client
  CUTE_SERVER: https://n1:8101,https://n2:8101,https://n3:8101
  CUTE_CA: /secrets/ca.pem
  # For a bucket, enable these lines. The values belong in the file .env, which git ignores.
  # AWS_ACCESS_KEY_ID: ${AWS_ACCESS_KEY_ID:?}
  # AWS_SECRET_ACCESS_KEY: ${AWS_SECRET_ACCESS_KEY:?}

services:
  # Makes the certificates and the first token once. Only this service has the CA's key.
  secrets:
    <<: *hardened
    image: cute-logger:latest
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
    network_mode: none
    entrypoint: ["sh", "-ec"]
    command:
      - |
        if [ -e /secrets/ca-key.pem ]; then  # an installation of 0.8.0 or earlier
          cp -p /secrets/ca.pem /secrets/ca-key.pem .
          sync ca.pem ca-key.pem .
          rm /secrets/ca-key.pem
        fi
        test -e /secrets/root-token && exit
        if [ ! -e /secrets/n3.pem ]; then
          test -e ca.pem || echo "Creating a new CA, because this project has no certificates." >&2
          cute certs init . --renew --node n1=n1,localhost --node n2=n2,localhost --node n3=n3,localhost
          cp ca.pem /secrets
          mv n*.pem /secrets
        fi
        (umask 077; head -c 32 /dev/urandom | base64 > /secrets/root-token)
    working_dir: /var/lib/cute
    # A new volume takes its owner from the image's folder, so this gives `metrics` to user 10001.
    volumes: ["ca:/var/lib/cute", "secrets:/secrets", "metrics:/backups"]

  n1:
    <<: *node
    environment:
      <<: *settings
      CUTE_ID: n1
      CUTE_HTTP_ADVERTISE: https://n1:8101
      CUTE_TLS_CERT: /secrets/n1.pem
      CUTE_TLS_KEY: /secrets/n1-key.pem
    ports: ["127.0.0.1:8101:8101"]
    volumes: ["n1:/var/lib/cute", "secrets:/secrets:ro"]
  n2:
    <<: *node
    environment:
      <<: *settings
      CUTE_ID: n2
      CUTE_HTTP_ADVERTISE: https://n2:8101
      CUTE_TLS_CERT: /secrets/n2.pem
      CUTE_TLS_KEY: /secrets/n2-key.pem
    ports: ["127.0.0.1:8102:8101"]
    volumes: ["n2:/var/lib/cute", "secrets:/secrets:ro"]
  n3:
    <<: *node
    environment:
      <<: *settings
      CUTE_ID: n3
      CUTE_HTTP_ADVERTISE: https://n3:8101
      CUTE_TLS_CERT: /secrets/n3.pem
      CUTE_TLS_KEY: /secrets/n3-key.pem
    ports: ["127.0.0.1:8103:8101"]
    volumes: ["n3:/var/lib/cute", "secrets:/secrets:ro"]

  # Every day, into a volume of its own: `docker compose exec backup cute backup ls /var/lib/cute`.
  backup:
    <<: *hardened
    image: cute-logger:latest
    depends_on:
      secrets: { condition: service_completed_successfully }
    restart: always
    init: true  # a shell that is process 1 does not hear that it shall stop
    entrypoint: ["sh", "-c"]
    command:
      - |
        timeout --verbose --kill-after 1m ${BACKUP_DEADLINE:-2d} \
          cute --token-file /secrets/root-token backup create /var/lib/cute --keep 30d && exec sleep 1d
        sleep 5m
    environment: *client
    volumes: ["backups:/var/lib/cute", "tmp:/tmp", "secrets:/secrets:ro"]

  # Every week, a check that those backups can be restored; after a failure, every hour. The first
  # backup is checked at once, because doctor reports it until then.
  verify:
    <<: *hardened
    image: cute-logger:latest
    depends_on:
      secrets: { condition: service_completed_successfully }
    restart: always
    init: true
    entrypoint: ["sh", "-c"]
    command:
      - |
        has_backup() { timeout --kill-after 1m 1h cute backup ls /var/lib/cute --json 2>/dev/null | grep -q cluster_id; }
        has_backup && sleep 1h
        until has_backup; do sleep 15; done
        timeout --verbose --kill-after 1m ${VERIFY_DEADLINE:-7d} \
          cute --token-file /secrets/root-token backup verify /var/lib/cute && exec sleep 167h
    environment: *client
    volumes: ["backups:/var/lib/cute", "tmp:/tmp", "secrets:/secrets:ro"]

  # Continuous archiving, into the same volume: `docker compose --profile archive up --detach`.
  archive:
    <<: *hardened
    image: cute-logger:latest
    profiles: [archive]
    depends_on:
      secrets: { condition: service_completed_successfully }
    restart: always
    command: [--token-file, /secrets/root-token, backup, follow, /var/lib/cute, --keep, 7d]
    environment: *client
    volumes: ["backups:/var/lib/cute", "tmp:/tmp", "secrets:/secrets:ro"]

  # Every hour, a copy of the streams `logs*` to Parquet files, in a volume of their own:
  # `docker compose --profile history up --detach`. To trim as well, add `--trim-older-than 7d`.
  history:
    <<: *hardened
    image: cute-logger:latest
    profiles: [history]
    depends_on:
      secrets: { condition: service_completed_successfully }
    restart: always
    init: true
    entrypoint: ["sh", "-c"]
    command:
      - |
        timeout --verbose --kill-after 1m ${HISTORY_DEADLINE:-2d} \
          cute --token-file /secrets/root-token history copy 'logs*' /var/lib/cute && exec sleep 1h
        sleep 5m
    environment: *client
    tmpfs: ["/tmp:uid=10001,gid=10001"]
    volumes: ["history:/var/lib/cute", "secrets:/secrets:ro"]

  # Any command, with the root token and the backups: `docker compose run --rm cute doctor`.
  cute:
    <<: *hardened
    image: cute-logger:latest
    profiles: [tools]
    init: true
    entrypoint: [cute, --token-file, /secrets/root-token]
    command: [doctor]
    environment: *client
    # A restore puts a copy of the cluster's data in /tmp, which may not fit into memory.
    volumes: ["backups:/backups", "tmp:/tmp", "secrets:/secrets:ro"]

  # Copies a restored data folder into the empty volume of n1. Use `./manage.sh restore`, which
  # first makes that folder and removes the old cluster.
  restore:
    <<: *hardened
    image: cute-logger:latest
    profiles: [restore]
    init: true
    network_mode: none
    entrypoint: ["sh", "-ec"]
    command:
      - |
        find /tmp/restored/* -prune ! -name format -exec cp -a -t /var/lib/cute {} +
        sync -f /var/lib/cute
        cp -a /tmp/restored/format /var/lib/cute  # last, so that a node refuses a partial copy
        sync -f /var/lib/cute
    volumes: ["n1:/var/lib/cute", "tmp:/tmp"]

  prometheus:
    <<: *hardened
    image: prom/prometheus:v3.5.0
    # The secrets are readable by the nodes' user alone.
    user: "10001:10001"
    depends_on:
      secrets: { condition: service_completed_successfully }
    restart: unless-stopped
    deploy: { resources: { limits: { memory: 1g } } }
    command:
      - --config.file=/etc/prometheus/prometheus.yaml
      - --storage.tsdb.path=/metrics
      - --storage.tsdb.retention.time=15d
      - --storage.tsdb.retention.size=${METRICS_SIZE:-2GB}
    # The image declares this folder as a volume, so each container would leave an unnamed one.
    tmpfs: ["/prometheus:uid=10001,gid=10001"]
    volumes:
      # At /prometheus, a new volume would belong to that image's user.
      - metrics:/metrics
      # The whole folder: a mounted file keeps its old content when git or an editor replaces it.
      - ../monitoring:/etc/prometheus:ro
      - secrets:/secrets:ro
  grafana:
    <<: *hardened
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    deploy: { resources: { limits: { memory: 512m } } }
    environment: { GF_AUTH_ANONYMOUS_ENABLED: "true" }
    ports: ["127.0.0.1:3000:3000"]
    tmpfs: ["/var/lib/grafana:uid=472", /tmp]
    volumes:
      - ../monitoring/grafana.yaml:/etc/grafana/provisioning/datasources/cute.yaml:ro
      - ../monitoring/grafana.yaml:/etc/grafana/provisioning/dashboards/cute.yaml:ro
      - ../monitoring/dashboard.json:/dashboards/cute.json:ro

volumes: { n1: {}, n2: {}, n3: {}, backups: {}, history: {}, metrics: {}, secrets: {}, ca: {}, tmp: {} }
