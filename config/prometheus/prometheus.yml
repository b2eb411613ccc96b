# Scrapes every node and worker. Fill in your addresses. The alerts need the job name "quorate".
rule_files: [quorate.rules.yml]
scrape_configs:
  - job_name: quorate
    static_configs:
      - targets: ["10.0.0.1:8001", "10.0.0.2:8001", "10.0.0.3:8001"]
    # If access control is on, use an API key with the role viewer:
    # authorization: {credentials_file: /etc/prometheus/quorate.key}

  - job_name: quorate-workers # quorate worker --metrics 0.0.0.0:9464
    static_configs:
      - targets: ["10.0.0.4:9464", "10.0.0.5:9464"]
