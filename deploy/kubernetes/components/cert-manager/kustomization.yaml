# cert-manager issues and renews the nodes' certificates. It signs with the cluster's existing CA,
# in the Secret cute-ca, so clients keep their ca.pem: see deploy/kustomize.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - certificates.yaml
patches:
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: { name: cute }
      spec:
        template:
          spec:
            volumes:
              - name: certificates
                secret: null
                projected:
                  defaultMode: 0440
                  sources:
                    - secret:
                        name: cute-certificates
                        items: [{ key: ca.pem, path: ca.pem }]
                    - secret:
                        name: cute-0-tls
                        items: [{ key: tls.crt, path: cute-0.pem }, { key: tls.key, path: cute-0-key.pem }]
                    - secret:
                        name: cute-1-tls
                        items: [{ key: tls.crt, path: cute-1.pem }, { key: tls.key, path: cute-1-key.pem }]
                    - secret:
                        name: cute-2-tls
                        items: [{ key: tls.crt, path: cute-2.pem }, { key: tls.key, path: cute-2-key.pem }]
                    - secret:
                        name: cute-3-tls
                        items: [{ key: tls.crt, path: cute-3.pem }, { key: tls.key, path: cute-3-key.pem }]
                    - secret:
                        name: cute-4-tls
                        items: [{ key: tls.crt, path: cute-4.pem }, { key: tls.key, path: cute-4-key.pem }]
