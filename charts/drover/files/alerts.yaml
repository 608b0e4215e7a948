# Prometheus' rules for a Drover cluster. The package vpsctl has the runbooks in /usr/share/doc/vpsctl.
groups:
  - name: drover
    rules:
      - alert: DroverNoLeader
        expr: max by (job) (drover_raft_leader) == 0 or absent(drover_raft_leader)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No controller leads. Guests run on, but nothing can be changed."
          runbook: alerts.md#drovernoleader
      - alert: DroverControllerDown
        expr: max by (job, drover_member_id) (drover_raft_member_reachable) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The leader does not reach controller {{ $labels.drover_member_id }}."
          runbook: alerts.md#drovercontrollerdown
      - alert: DroverControllerBehind
        expr: drover_raft_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The controller at {{ $labels.instance }} runs, but has not caught up."
          runbook: alerts.md#drovercontrollerbehind
      - alert: DroverControllerDiskLow
        expr: drover_store_disk_free_bytes < 1.5 * 2^30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The controller at {{ $labels.instance }} has less than 1.5 GiB of disk left."
          runbook: alerts.md#drovercontrollerdisklow
      - alert: DroverCommitsSlow
        expr: histogram_quantile(0.9, sum by (job, le) (rate(drover_raft_commit_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One in ten writes of the controllers takes more than half a second."
          runbook: alerts.md#drovercommitsslow
      - alert: DroverApiErrors
        expr: sum by (job) (rate(rpc_server_call_duration_seconds_count{rpc_method=~"drover.*", rpc_response_status_code=~"INTERNAL|UNAVAILABLE|UNKNOWN|DATA_LOSS"}[5m])) / sum by (job) (rate(rpc_server_call_duration_seconds_count{rpc_method=~"drover.*"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 5 % of the calls of the API fail by no fault of their callers."
          runbook: alerts.md#droverapierrors
      - alert: DroverHistoryFilling
        expr: max by (job) (drover_cluster_history_utilization_ratio) >= 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The controllers keep 80 % of the operations that they may. At 100 % they refuse billing and tenants."
          runbook: alerts.md#droverhistoryfilling
      - alert: DroverWebhookFailing
        expr: max by (job) (drover_cluster_failing_webhooks) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Events cannot be delivered to a webhook."
          runbook: alerts.md#droverwebhookfailing
      - alert: DroverAuthorityExpires
        expr: drover_authority_certificate_validity_seconds < 30 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The controllers' authority expires within 30 days."
          runbook: alerts.md#droverauthorityexpires
      - alert: DroverNodeCertificateExpires
        expr: drover_node_certificate_validity_seconds < 2 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.drover_node_name }} is not being renewed."
          runbook: alerts.md#drovernodecertificateexpires
      - alert: DroverNodeLost
        expr: max by (job, drover_node_name) (drover_node_status{drover_node_state="lost"} == 1 and ignoring (drover_node_state) drover_node_domains > 0)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.drover_node_name }} has domains, and its agent is not heard."
          runbook: alerts.md#drovernodelost
      - alert: DroverDomainsFailed
        expr: max by (job) (drover_cluster_domains{drover_domain_state="failed"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Domains have crashed or cannot start."
          runbook: alerts.md#droverdomainsfailed
      - alert: DroverMigrationsFail
        expr: sum by (job) (increase(drover_operation_duration_seconds_count{drover_operation_kind="migrate_domain", drover_operation_state="failed"}[30m])) > 2
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Several migrations have failed within half an hour."
          runbook: alerts.md#drovermigrationsfail
      - alert: DroverNoRoomToDrain
        expr: sum by (job) (drover_node_memory_reserved_bytes) > sum by (job) (drover_node_memory_limit_bytes unless drover_node_cordoned == 1) - max by (job) (drover_node_memory_limit_bytes unless drover_node_cordoned == 1)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Without its largest node the cluster has no room for all domains."
          runbook: alerts.md#drovernoroomtodrain
      - alert: DroverPoolFilling
        expr: drover_pool_utilization_ratio > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.drover_pool_area }} of pool {{ $labels.drover_pool_name }} on {{ $labels.drover_node_name }} is more than 80 % full."
          runbook: alerts.md#droverpoolfilling
      - alert: DroverPoolFailed
        expr: drover_pool_failed == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Pool {{ $labels.drover_pool_name }} on {{ $labels.drover_node_name }} cannot be used."
          runbook: alerts.md#droverpoolfailed
