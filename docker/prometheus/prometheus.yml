# Prometheus configuration for docker/compose.yaml.
# To receive notifications, add an `alerting:` section for your Alertmanager.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml
  # Uncomment for alerts on lag, latency, capacity and failed logins.
  # - optional-alerts.yml
  # Optional: metric aliases for third-party Kafka dashboards.
  - kafka_names.yml

scrape_configs:
  # The alert rules and the dashboards select this job name.
  - job_name: odradek
    static_configs:
      - targets: ["broker:9404"]
