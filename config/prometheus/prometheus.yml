# Scrapes every node and worker. Fill in your addresses. The alerts need the job name "quorate".
rule_files: [quorate.rules.yml]
scrape_configs:
  - job_name: quorate
    static_configs:
      - targets: ["n1.quorate.internal:8000", "n2.quorate.internal:8000", "n3.quorate.internal:8000"]
    # The file holds the output of `quorate access create monitoring --role viewer`.
    authorization: {credentials_file: /etc/prometheus/quorate.key}
    # If the nodes use https:
    # scheme: https
    # tls_config: {ca_file: /etc/prometheus/quorate-ca.crt}

  - job_name: quorate-workers # quorate worker --metrics 0.0.0.0:9464
    static_configs:
      - targets: ["10.0.0.4:9464", "10.0.0.5:9464"]
