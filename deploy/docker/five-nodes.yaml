# Two more nodes for compose.yaml. Adding and removing them as members are separate steps: see
# deploy/compose.md.
x-settings: &settings
  CUTE_CLUSTER: n1=n1:9101,n2=n2:9101,n3=n3:9101,n4=n4:9101,n5=n5:9101
  CUTE_KAFKA_ADVERTISE: n1=localhost:8101,n2=localhost:8102,n3=localhost:8103,n4=localhost:8104,n5=localhost:8105

services:
  n1: { environment: *settings }
  n2: { environment: *settings }
  n3: { environment: *settings }
  n4:
    extends: { file: compose.yaml, service: n1 }
    environment:
      <<: *settings
      CUTE_ID: n4
      CUTE_HTTP_ADVERTISE: https://n4:8101
      CUTE_TLS_CERT: /secrets/n4.pem
      CUTE_TLS_KEY: /secrets/n4-key.pem
    ports: !override ["127.0.0.1:8104:8101"]
    volumes: ["n4:/var/lib/cute"]
  n5:
    extends: { file: compose.yaml, service: n1 }
    environment:
      <<: *settings
      CUTE_ID: n5
      CUTE_HTTP_ADVERTISE: https://n5:8101
      CUTE_TLS_CERT: /secrets/n5.pem
      CUTE_TLS_KEY: /secrets/n5-key.pem
    ports: !override ["127.0.0.1:8105:8101"]
    volumes: ["n5:/var/lib/cute"]

volumes: { n4: {}, n5: {} }
