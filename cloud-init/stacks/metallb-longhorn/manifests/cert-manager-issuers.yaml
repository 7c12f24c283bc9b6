# A private CA. Certificates and Ingresses name the ClusterIssuer `private-ca`.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: { name: self-signed, namespace: cert-manager }
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: { name: private-ca, namespace: cert-manager }
spec:
  isCA: true
  commonName: private-ca
  secretName: private-ca
  duration: 87600h
  privateKey: { algorithm: ECDSA, rotationPolicy: Never }
  issuerRef: { name: self-signed }
---
apiVersion: cert-manager.io/v1
kind: ClusterIssuer
metadata: { name: private-ca }
spec:
  ca: { secretName: private-ca }
