# Alerts for the jobs that `cli cluster up --metrics` prints. With several clusters in one Prometheus, give all targets a label `cluster`.
groups:
  - name: weft
    rules:
      - alert: WeftNoMajority
        expr: >-
          sum by (cluster) (etcd_server_has_leader{job=~"weft-etcd|weft-store"} or 0 * up{job=~"weft-etcd|weft-store"})
          <= count by (cluster) (up{job=~"weft-etcd|weft-store"}) / 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The store has no quorum of members that report a leader.
          description: Containers stay connected, but the store accepts no writes. Run `cli cluster check`.
      - alert: WeftMemberDown
        expr: (etcd_server_has_leader{job=~"weft-etcd|weft-store"} or 0 * up{job=~"weft-etcd|weft-store"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The member at {{ $labels.instance }} does not respond, or has no leader.
          description: Run `cli cluster check`. If the host is lost, run `cli cluster replace`.
      - alert: WeftDiskLow
        expr: weft_store_disk_free_bytes < 2 ^ 30
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The member at {{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space.
          description: Backups stop below 512 MiB, and writes below 32 MiB. See `cli help disk`.
      - alert: WeftDiskSlow
        expr: weft_store_disk_write_seconds >= 0.03
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The member at {{ $labels.instance }} takes {{ $value | humanizeDuration }} to sync a write to disk.
          description: Run `iostat -x 1` there to see what keeps the disk busy. See `cli help disk`.
      - alert: WeftAlarm
        expr: max by (cluster) (weft_store_alarms) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The store has raised an alarm.
          description: Run `cli health`, which suggests a fix.
      - alert: WeftCertificateExpires
        expr: >-
          (weft_store_certificate_expiry_timestamp_seconds or overlayd_certificate_expiry_timestamp_seconds) - time() < 30 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A certificate at {{ $labels.instance }} expires within 30 days.
          description: Run `cli cluster renew`.
      - alert: WeftBackupOld
        expr: time() - max by (cluster) (weft_store_backup_timestamp_seconds) > 50 * 3600
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: The store has no daily backup from the last two days.
          description: Read `journalctl -u weft-backup` on a member's host.
      - alert: WeftOverlaydDown
        expr: (overlayd_ready{job="weft-overlayd"} or 0 * up{job="weft-overlayd"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: overlayd at {{ $labels.instance }} does not respond, or is not ready.
          description: The host does not apply changes from other hosts. Read `journalctl -u overlayd` there.
      - alert: WeftCrashLoop
        expr: changes(process_start_time_seconds{job=~"weft-etcd|weft-store|weft-overlayd"}[30m]) >= 4
        labels: {severity: warning}
        annotations:
          summary: The daemon at {{ $labels.instance }} ({{ $labels.job }}) has restarted {{ $value }} times in 30 minutes.
          description: Read `journalctl -u store -u overlayd` there.
      - alert: WeftClockSkew
        expr: >-
          abs(weft_store_time_seconds - timestamp(weft_store_time_seconds)) >= 10
          or abs(overlayd_time_seconds - timestamp(overlayd_time_seconds)) >= 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The clock at {{ $labels.instance }} differs from that of Prometheus by {{ $value | humanizeDuration }}.
          description: Run `timedatectl set-ntp true` on the machine whose clock is wrong.
      - alert: WeftPathFails
        expr: sum by (cluster, peer, code) (overlayd_path_failing{code!="path-unmonitored"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The host with the subnet {{ $labels.peer }} fails the probes of {{ $value }} of its peers ({{ $labels.code }}).
          description: Run `cli health` and `cli ping-mesh`. If the host is permanently lost, remove it from the cluster.
      - alert: WeftPathUnmonitored
        expr: sum by (cluster, peer) (overlayd_path_failing{code="path-unmonitored"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Probes to the host with the subnet {{ $labels.peer }} keep failing.
          description: Run `cli ping-mesh`. If it finds no fault, allow ICMP echo requests from the overlay network on all hosts.
      - alert: WeftNamesFail
        expr: overlayd_problems{code=~"names-.*"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: DNS for containers is failing at {{ $labels.instance }} ({{ $labels.code }}).
          description: Run `cli health`, which suggests a fix.
      - alert: WeftServiceDown
        expr: max by (cluster, service) (overlayd_service_replicas_unavailable{code="service-down"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The service {{ $labels.service }} has no available replica.
          description: Run `cli health`, and read the logs of the service's containers.
      - alert: WeftServiceDegraded
        expr: max by (cluster, service) (overlayd_service_replicas_unavailable) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The service {{ $labels.service }} lacks {{ $value }} of its replicas.
          description: Run `cli health`, and read the logs of the service's containers.
      - alert: WeftVolumeBackupFails
        expr: max by (cluster, project) (overlayd_volume_backup_failing) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The scheduled backup of the project {{ $labels.project }} has failed, or is overdue.
          description: Run `cli health`, which names the host and the cause.
      - alert: WeftProtectionEnded
        expr: overlayd_problems{code="protection-ended"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Encryption or network isolation has ended at {{ $labels.instance }}, and nobody requested that.
          description: Run `cli health`, which shows how to restore the protection or acknowledge its end.
      - alert: WeftProblem
        expr: overlayd_problems{severity="error", code!~"names-.*|path-.*|protection-ended"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The host at {{ $labels.instance }} has the problem {{ $labels.code }}.
          description: Run `cli health`. `cli help problems` explains the code.
      - alert: WeftShortcutOff
        expr: overlayd_shortcut_on == 0
        for: 2h
        labels: {severity: info}
        annotations:
          summary: Packets at {{ $labels.instance }} do not use the eBPF fast path.
          description: Run `cli overlay datapath` there, which shows the reason.
