apiVersion: 1
providers:
  - name: odradek
    folder: Odradek
    type: file
    options:
      # docker/compose.yaml mounts docker/grafana/dashboards here.
      path: /var/lib/grafana/dashboards
