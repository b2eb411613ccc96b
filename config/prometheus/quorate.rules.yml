# Alerts of a Quorate cluster, for `rule_files` of Prometheus. They expect that every node is scraped
# by a job with the name "quorate".
groups:
  - name: quorate
    rules:
      - alert: QuorateNoLeader
        expr: min by (job) (quorate_no_leader_seconds) > 5
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: No node leads, so nothing is accepted and nothing starts
          description: A majority of the nodes has to run and to reach each other.

      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: The cluster works as long as a majority does. Start the node again.

      - alert: QuorateNodeCatchingUp
        expr: quorate_raft_commit_index - quorate_raft_applied_index > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} log entries behind"
          description: It cannot take over. Look at its disk, its CPU and its way to the leader.

      - alert: QuorateDeadLettersGrow
        expr: max by (job) (delta(dead_letters_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Jobs have failed for good and wait for a person
          description: "`quorate dlq list` shows why, `quorate dlq replay` runs them again."

      - alert: QuorateJobsWait
        expr: max by (job, queue) (quorate_oldest_ready_seconds) > 600
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A job of queue {{ $labels.queue }} has been due for {{ $value | humanizeDuration }}"
          description: Its workers are too few, or none offers the task, or the queue is paused.

      - alert: QuorateScheduleWithoutSuccess
        # One that never succeeded counts from its creation.
        expr: >-
          time() - max by (job, schedule) (quorate_schedule_last_success_timestamp_seconds != 0
          or quorate_schedule_created_timestamp_seconds) > 90000
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "No run of schedule {{ $labels.schedule }} has succeeded for 25 hours"
          description: For schedules that run less than daily, leave them out here or allow more.

      - alert: QuorateDiskNearlyFull
        expr: quorate_disk_free_bytes < 2 * 1024 * 1024 * 1024
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B left for its data"
          description: With a full disk a node takes no jobs. Free space, or give it a larger disk.

      - alert: QuorateDiskFull
        expr: quorate_raft_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full"
          description: The node goes on by itself once there is space.

      - alert: QuorateStepResultsNearlyFull
        expr: max by (job) (quorate_step_results_fill_ratio) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Durable functions have used most of the room for step results
          description: New functions will soon wait. Cancel functions, or purge dead letters.

      - alert: QuorateStepResultsFull
        expr: max by (job) (quorate_step_results_fill_ratio) >= 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: New durable functions wait, because there is no room for their step results
          description: Other jobs go on. Cancel functions, or purge dead letters.

      - alert: QuorateWorkersLost
        expr: max by (job) (increase(workers_lost_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Workers have gone without saying goodbye
          description: Their jobs run again. Look whether they crash or are killed for their memory.

      - alert: QuorateBackupFailing
        expr: backup_failing_seconds > 600
        labels: {severity: warning}
        annotations:
          summary: "Backups of {{ $labels.instance }} have failed for {{ $value | humanizeDuration }}"
          description: "`quorate cluster status` says why, and what helps."

      - alert: QuorateClockWrong
        expr: clock_refused == 1 or clock_replicated_ahead_seconds > 60 or abs(clock_skew_seconds) > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sees a wrong clock"
          description: "`quorate cluster clock` shows whose."

      - alert: QuorateNodesDiffer
        expr: quorate_members_differing > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has another state than {{ $value }} of the other nodes"
          description: "`quorate cluster status` names them. One of them has to be rebuilt."

      - alert: QuorateHistoryDamaged
        expr: quorate_history_chunks_damaged > 0 or quorate_history_reads_damaged > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damage in its finished jobs"
          description: It gets them from the other nodes. Look at its disk.

      - alert: QuorateCertificateExpires
        expr: quorate_raft_tls_days_left < 14
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value }} days"
          description: Replace its files; the node reads them without a restart.
