# Scrapes `cargo run --example monitoring` and evaluates the alerts.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: example
    static_configs:
      - targets: ["127.0.0.1:9464"]
