# An override for docker-compose.yml that adds Prometheus with alert rules, and Grafana with a dashboard.
# Run this from the repository root:
#   docker compose -f deploy/docker-compose.yml -f deploy/compose/monitoring.yml up -d
# Prometheus: http://127.0.0.1:9090/alerts; Grafana: http://127.0.0.1:3000/d/starling
services:
  prometheus:
    image: prom/prometheus
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    networks: [federation]
    volumes:
      - ./monitoring/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./helm/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus

  grafana:
    image: grafana/grafana
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    networks: [federation]
    environment: { GF_AUTH_ANONYMOUS_ENABLED: "true", GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer }
    volumes:
      - ./monitoring/grafana-datasource.yml:/etc/grafana/provisioning/datasources/starling.yml:ro
      - ./monitoring/grafana-dashboards.yml:/etc/grafana/provisioning/dashboards/starling.yml:ro
      - ./monitoring/grafana-dashboard.json:/var/lib/grafana/dashboards/starling.json:ro

volumes:
  prometheus:
