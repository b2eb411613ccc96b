# Prometheus in the profile `monitoring` of compose.yaml.
global: {scrape_interval: 15s, evaluation_interval: 15s}
rule_files: [quorate.rules.yml]
scrape_configs:
  - job_name: quorate
    static_configs:
      - targets: ["n1:8000", "n2:8000", "n3:8000"]
    authorization: {credentials_file: /run/secrets/viewer_key}
