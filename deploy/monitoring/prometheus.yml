# Prometheus configuration for compose/monitoring.yml.
global: { scrape_interval: 5s, evaluation_interval: 5s }
rule_files: [alerts.yml]
scrape_configs:
  - job_name: starling
    static_configs: [{ targets: ["coordinator:8080"] }]
