# Generated from deploy/monitoring/alerts.yaml by `make docs`.
# Alerts for Prometheus. Nodes are scraped as job `cute`; each alert names its page in docs/runbooks.
# Nodes report the members, their reachability and the leader, so Prometheus may miss some nodes or
# scrape some twice. A restart, the addition of a node or an import of a few hours raises no alert.
groups:
  - name: cute
    rules:
      - alert: CuteNoLeader
        expr: (max(cute_ready{job="cute"}) or vector(0)) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: No node that answers has a leader. Appends are refused, and so are linearizable reads.
          runbook: docs/runbooks/no-leader.md

      - alert: CuteNodeDown
        expr: >-
          max by (peer) (cute_peer_connected{job="cute"} and on (instance) cute_ready{job="cute"} == 1) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.peer }} is a member, and no other node hears it."
          runbook: docs/runbooks/peer-down.md

      - alert: CuteClientsCutOff
        expr: >-
          up{job="cute"} == 0 and on (instance) (
            last_over_time(cute_node_info{job="cute"}[1d])
            and on (node) label_replace(cute_peer_connected{job="cute"} == 1, "node", "$1", "peer", "(.+)")
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus, though other nodes hear it."
          runbook: docs/runbooks/peer-down.md

      - alert: CuteOneStopFromSilence
        expr: >-
          max(cute_voters_heard{job="cute"} - floor(cute_voters{job="cute"} / 2)) == 1
          and max(cute_voters{job="cute"}) > 2
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: Just a majority of the nodes is left. If one more stops, nothing can be appended.
          runbook: docs/runbooks/peer-down.md

      - alert: CuteFollowerBehind
        expr: max by (peer) (cute_follower_behind_seconds{job="cute"}) > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.peer }} lacks the appends of the last {{ $value | humanizeDuration }}. They are lost if only it is left."
          runbook: docs/runbooks/slow.md

      - alert: CuteAppendsRefused
        expr: max(cute_appends_refused{job="cute"}) > 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: The disk of the leader, or of a majority, is short. Appends are refused until there is room.
          streams: >-
            {{ range "max by (stream) (cute_heavy_stream{job='cute', resource='disk'})" | query }}{{ .Labels.stream }} {{ end }}
          runbook: docs/runbooks/disk-short.md

      - alert: CuteDiskFullSoon
        expr: cute_disk_full_in_seconds{job="cute"} < 3 * 86400
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} has filled steadily for hours, and is full in {{ $value | humanizeDuration }}."
          streams: >-
            {{ range "max by (stream) (cute_heavy_stream{job='cute', resource='disk'})" | query }}{{ .Labels.stream }} {{ end }}
          runbook: docs/runbooks/disk-short.md

      - alert: CuteDiskFilling
        expr: max by (node) (cute_finding{job="cute", code="disk_filling"})
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Streams use over 80 % of the disk space that they can have on {{ $labels.node }}."
          streams: >-
            {{ range "max by (stream) (cute_heavy_stream{job='cute', resource='disk'})" | query }}{{ .Labels.stream }} {{ end }}
          runbook: docs/runbooks/disk-short.md

      - alert: CuteOverload
        expr: cute_finding{job="cute", code="overload"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} gets more requests than it can serve. They wait, time out or are refused."
          streams: >-
            {{ range printf "cute_heavy_stream{job='cute', instance=%q, resource='requests'}" $labels.instance | query }}{{ .Labels.stream }} {{ end }}
          runbook: docs/runbooks/overload.md

      - alert: CuteClientLimitNear
        expr: cute_finding{job="cute", code=~"polls_used|connections_used"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} is near its limit of waiting reads or connections: {{ $labels.code }}."
          streams: >-
            {{ range printf "max by (stream) (cute_heavy_stream{job='cute', instance=%q, resource=~'polls|connections'})" $labels.instance | query }}{{ .Labels.stream }} {{ end }}
          runbook: docs/runbooks/overload.md

      - alert: CuteInodesLow
        expr: cute_disk_free_inodes{job="cute"} < 2 * cute_disk_reserve_inodes{job="cute"}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanize }} inodes left. Delete unused streams."
          runbook: docs/runbooks/disk-short.md

      - alert: CuteOpenFiles
        expr: process_open_fds{job="cute"} / process_max_fds{job="cute"} > 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its limit of open files."
          runbook: docs/runbooks/open-files.md

      - alert: CuteElections
        expr: delta(max(cute_term{job="cute"})[15m:1m]) > 8
        labels: { severity: warning }
        annotations:
          summary: Leadership changes again and again. Network, disks or processors are too slow for it.
          runbook: docs/runbooks/no-leader.md

      - alert: CuteSlowDisk
        expr: >-
          histogram_quantile(0.99, rate(cute_wal_fsync_seconds_bucket{job="cute"}[5m])) > 0.1
          and on (instance) rate(cute_wal_written_bytes_total{job="cute"}[5m]) < 10e6
          and on (instance) cute_ready{job="cute"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Little is written, and one write in a hundred takes {{ $value | humanizeDuration }} on the disk of {{ $labels.instance }}."
          runbook: docs/runbooks/slow.md

      - alert: CuteHungDisk
        expr: cute_disk_wait_seconds{job="cute"} > 5
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} has not responded for {{ $value | humanizeDuration }}."
          runbook: docs/runbooks/slow.md

      - alert: CuteDamage
        expr: cute_unmended_places{job="cute"} > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has damaged records that no other node could help with."
          runbook: docs/runbooks/damaged-files.md

      - alert: CuteClock
        expr: max by (node) (abs(cute_clock_offset_seconds{job="cute"})) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.node }} is {{ $value | humanizeDuration }} off."
          runbook: docs/runbooks/clock-off.md

      - alert: CuteCertificateEnds
        expr: cute_certificate_seconds_left{job="cute"} < 30 * 86400 unless cute_certificate_expiring{job="cute"} == 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "A certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}."
          runbook: docs/runbooks/certificates.md

      - alert: CuteTokenExpires
        expr: min(cute_token_seconds_left{job="cute"}) < 14 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A token in use has {{ $value | humanizeDuration }} left. `cute doctor` names it."
          runbook: docs/runbooks/root-token.md

      - alert: CuteBackupOld
        expr: time() - max(cute_backup_timestamp_seconds{job="cute"}) > 2 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The newest backup is {{ $value | humanizeDuration }} old."
          runbook: docs/runbooks/backups.md

      - alert: CuteBackupDamaged
        expr: max(cute_backup_verify_failed_timestamp_seconds{job="cute"}) unless max(cute_backup_verified_timestamp_seconds{job="cute"}) > max(cute_backup_verify_failed_timestamp_seconds{job="cute"})
        labels: { severity: warning }
        annotations:
          summary: "The last run of `cute backup verify` found damage."
          runbook: docs/runbooks/backups.md

      - alert: CuteBackupUnverified
        expr: time() - max(cute_backup_verified_timestamp_seconds{job="cute"}) > 15 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The backups were last proven restorable {{ $value | humanizeDuration }} ago."
          runbook: docs/runbooks/backups.md

      - alert: CuteArchiveBehind
        expr: time() - max(cute_archive_timestamp_seconds{job="cute"}) > 300
        labels: { severity: warning }
        annotations:
          summary: "The archive was last up to date {{ $value | humanizeDuration }} ago."
          runbook: docs/runbooks/archive.md

      - alert: CuteArchiveGap
        expr: time() - max(cute_archive_gap_timestamp_seconds{job="cute"}) < 3600
        labels: { severity: warning }
        annotations:
          summary: "The archive has a gap, found {{ $value | humanizeDuration }} ago."
          runbook: docs/runbooks/archive.md

      - alert: CuteNoBackup
        expr: time() - min(cute_oldest_record_timestamp_seconds{job="cute"}) > 86400 unless max(cute_backup_timestamp_seconds{job="cute"})
        labels: { severity: warning }
        annotations:
          summary: "There never was a backup, and records are {{ $value | humanizeDuration }} old."
          runbook: docs/runbooks/backups.md

      - alert: CuteFoundedAnew
        expr: count(count by (cluster) (last_over_time(cute_node_info{job="cute", cluster!=""}[1d]))) > 1
        labels: { severity: critical }
        annotations:
          summary: These nodes belong to another cluster than within the last day. Was that meant?
          runbook: docs/runbooks/majority-gone.md

      - alert: CuteTwoClusters
        expr: >-
          max(cute_fenced{job="cute"}) > 0 or max(cute_other_cluster_nodes{job="cute"}) > 0
          or count(count by (cluster) (cute_node_info{job="cute", cluster!=""})) > 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Nodes of a replaced or other cluster are running. They may have records that no other node has.
          runbook: docs/runbooks/two-clusters.md

      - alert: CuteSplitBrain
        expr: >-
          count(count by (cluster) (
            cute_node_info{job="cute", cluster!=""} and on (instance) cute_ready{job="cute"} == 1
          )) > 1
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: Two clusters have a leader, and both accept appends at the same offsets. Stop one of them.
          runbook: docs/runbooks/two-clusters.md

      - alert: CuteGroupLag
        expr: max(cute_group_lag_max{job="cute"}) > 100000 and deriv(max(cute_group_lag_max{job="cute"})[1h:1m]) > 0
        for: 3h
        labels: { severity: warning }
        annotations:
          summary: "A consumer group is {{ $value | humanize }} records behind, and has fallen back further for hours."
          runbook: docs/runbooks/group-lag.md

      - alert: CutePatternGroupLag
        expr: max(cute_pattern_group_lag_max{job="cute"}) > 10000 and deriv(max(cute_pattern_group_lag_max{job="cute"})[1h:1m]) > 0
        for: 3h
        labels: { severity: warning }
        annotations:
          summary: "A group on a pattern is {{ $value | humanize }} Raft entries behind, and has fallen back further for hours."
          runbook: docs/runbooks/group-lag.md

      - alert: CutePatternGroupGap
        expr: max(cute_pattern_group_gaps{job="cute"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Records were removed before a group on a pattern read them. `cute doctor` names the group."
          runbook: docs/runbooks/group-lag.md

      - alert: CuteJobsRemoved
        expr: max(increase(cute_jobs_removed_total{job="cute", reason="trimmed"}[1h])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Retention or a trim removed jobs that were not done. `cute doctor` names the group and the offsets."
          runbook: docs/runbooks/group-lag.md

      - alert: CuteDeadLetters
        expr: max(cute_dead_letters_open{job="cute"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Open dead letters: {{ $value | humanize }}. `cute doctor` names their streams."
          runbook: docs/runbooks/dead-letters.md

      - alert: CuteMemoryLow
        expr: max(cute_limit_used{job="cute", limit="memory"} / cute_limit{job="cute"}) >= 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The state needs {{ $value | humanizePercentage }} of a node's memory limit. At 100%, new streams, groups and idempotency keys are refused. Add memory, or shrink the largest part as `cute doctor` says."
          largest: >-
            {{ range query "topk(1, max by (part) (cute_state_bytes{job='cute'}))" }}{{ .Labels.part }}{{ end }}
          runbook: docs/runbooks/memory.md

      - alert: CuteLimitNear
        expr: max by (limit) (cute_limit_used{job="cute", limit!="memory"} / cute_limit{job="cute"}) >= 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of the limit {{ $labels.limit }} is used. `cute doctor` says by whom, and what to do."
          runbook: docs/runbooks/limits.md

      # The nodes' own findings, except those with a rule above, and a drain, which is deliberate.
      - alert: CuteDown
        expr: >-
          max by (code) (cute_finding{job="cute", severity="down", code!~"no_leader|not_founded|fenced|appends_refused"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Appends fail: {{ $labels.code }}. `cute doctor` names the cause and its runbook."
          runbook: docs/runbooks.md

      - alert: CuteNeedsAttention
        expr: >-
          max by (code, node) (cute_finding{
            job="cute", severity="attention",
            code!~"node_down|voters_gone|behind|other_cluster|drained|clock_off|limit_.*|jobs_removed",
            code!~"disk_soon|few_inodes|files_used|slow_disk|hung_disk|damage",
            code!~"certificate|certificate_chain|token_expires|no_backup|backup_.*|verification_old|archive_.*"
          })
          unless on () cute_appends_refused{job="cute"} > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ or $labels.node \"The cluster\" }} needs attention: {{ $labels.code }}. `cute doctor` names the cause and its runbook."
          runbook: docs/runbooks.md
