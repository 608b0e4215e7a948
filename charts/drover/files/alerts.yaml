# Prometheus alerting rules for Drover. The vpsctl package installs the runbooks in /usr/share/doc/vpsctl.
groups:
  - name: drover
    rules:
      - alert: DroverNoLeader
        expr: max by (job) (drover_raft_leader) == 0 or absent(drover_raft_leader)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The cluster has no leader. No changes are possible, and guests with automatic restart are paused."
          runbook: alerts.md#drovernoleader
      - alert: DroverControllerDown
        expr: max by (job, drover_member_id) (drover_raft_member_reachable) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Controller {{ $labels.drover_member_id }} is unreachable from the leader."
          runbook: alerts.md#drovercontrollerdown
      - alert: DroverControllerBehind
        expr: drover_raft_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The controller at {{ $labels.instance }} is running but has not caught up with the leader."
          runbook: alerts.md#drovercontrollerbehind
      - alert: DroverControllerDiskLow
        expr: drover_store_disk_free_bytes < 1.5 * 2^30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The controller at {{ $labels.instance }} has less than 1.5 GiB of free disk space."
          runbook: alerts.md#drovercontrollerdisklow
      - alert: DroverCommitsSlow
        expr: histogram_quantile(0.9, sum by (job, le) (rate(drover_raft_commit_duration_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The 90th percentile of Raft commit latency is above 500 ms."
          runbook: alerts.md#drovercommitsslow
      - alert: DroverApiErrors
        expr: sum by (job) (rate(rpc_server_call_duration_seconds_count{rpc_method=~"drover.*", rpc_response_status_code=~"INTERNAL|UNAVAILABLE|UNKNOWN|DATA_LOSS"}[5m])) / sum by (job) (rate(rpc_server_call_duration_seconds_count{rpc_method=~"drover.*"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 5 % of API calls are failing with server errors."
          runbook: alerts.md#droverapierrors
      - alert: DroverHistoryFilling
        expr: max by (job) (drover_cluster_history_utilization_ratio) >= 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The operation history is at least 80 % full. At 100 %, changes by billing systems and tenants are rejected."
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
          summary: "The controllers' CA certificate expires within 30 days."
          runbook: alerts.md#droverauthorityexpires
      - alert: DroverRootExpires
        expr: drover_root_certificate_validity_seconds < 90 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The cluster's root certificate expires within 90 days."
          runbook: alerts.md#droverrootexpires
      - alert: DroverWebCertificateExpires
        expr: drover_web_certificate_validity_seconds < 14 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The HTTPS certificate of the web port expires within 14 days."
          runbook: alerts.md#droverwebcertificateexpires
      - alert: DroverTokenExpires
        expr: drover_tokens_expiring > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A token that is in use expires within 14 days."
          runbook: alerts.md#drovertokenexpires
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
          summary: "Node {{ $labels.drover_node_name }} has domains and is unreachable."
          runbook: alerts.md#drovernodelost
      - alert: DroverNodeImpaired
        expr: drover_node_impaired == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.drover_node_name }} is connected, but accepts no new domains."
          runbook: alerts.md#drovernodeimpaired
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
          summary: "The cluster lacks the spare memory to drain its largest node."
          runbook: alerts.md#drovernoroomtodrain
      - alert: DroverCpuContention
        expr: avg_over_time(drover_node_cpu_wait_ratio[5m]) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Guests on {{ $labels.drover_node_name }} are waiting for CPU cores."
          runbook: alerts.md#drovercpucontention
      - alert: DroverMemoryPressure
        expr: avg_over_time(drover_node_pressure_ratio{drover_pressure_resource="memory"}[5m]) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Tasks on {{ $labels.drover_node_name }} are stalled for lack of memory more than 10 % of the time."
          runbook: alerts.md#drovermemorypressure
      - alert: DroverIoPressure
        expr: avg_over_time(drover_node_pressure_ratio{drover_pressure_resource="io"}[5m]) > 0.5
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Tasks on {{ $labels.drover_node_name }} are waiting for disks more than half of the time."
          runbook: alerts.md#droveriopressure
      - alert: DroverUplinkSaturated
        expr: avg_over_time(drover_node_uplink_utilization_ratio[5m]) > 0.9
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The uplink of {{ $labels.drover_node_name }} is more than 90 % used ({{ $labels.network_io_direction }})."
          runbook: alerts.md#droveruplinksaturated
      - alert: DroverFailoverHookFailing
        expr: max by (job, drover_network_name) (drover_network_failover_hook_failing) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The failover hook cannot move the subnets of network {{ $labels.drover_network_name }}."
          runbook: alerts.md#droverfailoverhookfailing
      - alert: DroverPoolFilling
        expr: drover_pool_utilization_ratio > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.drover_pool_area }} of pool {{ $labels.drover_pool_name }} on {{ $labels.drover_node_name }} is more than 80 % full."
          runbook: alerts.md#droverpoolfilling
      - alert: DroverPoolDegraded
        expr: drover_pool_degraded == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Pool {{ $labels.drover_pool_name }} on {{ $labels.drover_node_name }} has lost a disk."
          runbook: alerts.md#droverpooldegraded
      - alert: DroverPoolFailed
        expr: drover_pool_failed == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Pool {{ $labels.drover_pool_name }} on {{ $labels.drover_node_name }} cannot be used."
          runbook: alerts.md#droverpoolfailed
      - alert: DroverFailoverHeld
        expr: max by (job) (drover_cluster_failover_held) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Automatic restart holds, so the domains of lost nodes are not restarted."
          runbook: alerts.md#droverfailoverheld
      - alert: DroverFailoverStuck
        expr: max by (job) (drover_cluster_failover_waiting_domains) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Domains of a fenced node have been waiting for their restart for 10 minutes."
          runbook: alerts.md#droverfailoverstuck
      - alert: DroverNoRoomForFailover
        expr: max by (job) (drover_cluster_failover_unplaceable_domains) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Some domains with automatic restart would not fit after the loss of the largest node."
          runbook: alerts.md#drovernoroomforfailover
      - alert: DroverReplicasLate
        expr: max by (job) (drover_cluster_late_replicas) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The replicas of {{ $value }} domains cannot be updated, or are older than two intervals."
          runbook: alerts.md#droverreplicaslate
      - alert: DroverBackupsOverdue
        expr: max by (job) (drover_cluster_backup_age_seconds) and max by (job) (drover_cluster_overdue_backups) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Scheduled backups are overdue. The oldest last good backup of a domain is {{ $value | humanizeDuration }} old."
          runbook: alerts.md#droverbackupsoverdue
      - alert: DroverBackupDamaged
        expr: max by (job) (drover_cluster_damaged_backups) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Verification has found a missing or damaged block in a backup."
          runbook: alerts.md#droverbackupdamaged
      - alert: DroverBackupTargetFailing
        expr: max by (job, drover_target_name) (drover_backup_target_failing) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cluster's state cannot be stored in backup target {{ $labels.drover_target_name }}."
          runbook: alerts.md#droverbackuptargetfailing
