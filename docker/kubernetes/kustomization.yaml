# kubectl apply --kustomize docker/kubernetes
#
# Remove podmonitor.yaml if the Prometheus Operator is not installed.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - configmap.yaml
  - service.yaml
  - statefulset.yaml
  - podmonitor.yaml
