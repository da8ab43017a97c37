# The host names are for the namespace `default` and the domain cluster.local.
# The last two certificates are for five-nodes.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: cute
spec:
  ca: { secretName: cute-ca }
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: cute-0
spec:
  secretName: cute-0-tls
  issuerRef: { name: cute }
  commonName: cute-0
  uris: ["cute:node:cute-0"]
  dnsNames: [cute-0.cute-nodes, cute-0.cute-nodes.default.svc, cute, cute.default, cute.default.svc,
    cute.default.svc.cluster.local, localhost]
  ipAddresses: [127.0.0.1, "::1"]
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: cute-1
spec:
  secretName: cute-1-tls
  issuerRef: { name: cute }
  commonName: cute-1
  uris: ["cute:node:cute-1"]
  dnsNames: [cute-1.cute-nodes, cute-1.cute-nodes.default.svc, cute, cute.default, cute.default.svc,
    cute.default.svc.cluster.local, localhost]
  ipAddresses: [127.0.0.1, "::1"]
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: cute-2
spec:
  secretName: cute-2-tls
  issuerRef: { name: cute }
  commonName: cute-2
  uris: ["cute:node:cute-2"]
  dnsNames: [cute-2.cute-nodes, cute-2.cute-nodes.default.svc, cute, cute.default, cute.default.svc,
    cute.default.svc.cluster.local, localhost]
  ipAddresses: [127.0.0.1, "::1"]
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: cute-3
spec:
  secretName: cute-3-tls
  issuerRef: { name: cute }
  commonName: cute-3
  uris: ["cute:node:cute-3"]
  dnsNames: [cute-3.cute-nodes, cute-3.cute-nodes.default.svc, cute, cute.default, cute.default.svc,
    cute.default.svc.cluster.local, localhost]
  ipAddresses: [127.0.0.1, "::1"]
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: cute-4
spec:
  secretName: cute-4-tls
  issuerRef: { name: cute }
  commonName: cute-4
  uris: ["cute:node:cute-4"]
  dnsNames: [cute-4.cute-nodes, cute-4.cute-nodes.default.svc, cute, cute.default, cute.default.svc,
    cute.default.svc.cluster.local, localhost]
  ipAddresses: [127.0.0.1, "::1"]
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Always }
