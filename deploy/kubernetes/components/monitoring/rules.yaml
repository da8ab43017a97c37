# Generated from deploy/monitoring/alerts.yaml by `make docs`.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: cute
spec:
  # Alerts for Prometheus. Nodes are scraped as job `cute`; each alert names its page in docs/runbooks.
  # Nodes report the members, their reachability and the leader, so Prometheus may miss some nodes or
  # scrape some twice. A restart, the addition of a node or an import of a few hours raises no alert
  # about the cluster.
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
            summary: "The state needs {{ $value | humanizePercentage }} of a node's memory limit. At 100% of a voter's, new streams, groups and idempotency keys are refused. Add memory, or shrink the largest part as `cute doctor` says."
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

    # Alerts that name a group or stream. Only the leader exports their series, except refusals, so
    # the rules drop `instance`. They keep the target labels `cluster` and `namespace`, if there are
    # any. A rule uses the results of those above it.
    - name: cute-applications
      interval: 1m
      rules:
        # The Unix time at which the first unprocessed record became due; now if there is none.
        - record: cute:group_due_at
          expr: >-
            max by (cluster, namespace, group, stream)
            (timestamp(cute_group_wait_seconds{job="cute"}) - cute_group_wait_seconds{job="cute"})

        # The waiting time, which keeps rising while a failover interrupts its series.
        - record: cute:group_wait_seconds
          expr: time() - last_over_time(cute:group_due_at[5m])

        - record: cute:group_idle_seconds
          expr: min by (cluster, namespace, group, stream) (last_over_time(cute_group_idle_seconds{job="cute"}[5m]))

        - record: cute:group_retention_used
          expr: max by (cluster, namespace, group, stream) (last_over_time(cute_group_retention_used{job="cute"}[5m]))

        # The next four series exist only while their condition holds.
        # A consumer has run lately. In a crash loop it may never be a member during a scrape, and a
        # new leader does not know of its earlier starts.
        - record: cute:group_active
          expr: >-
            group by (cluster, namespace, group, stream) (
              max_over_time(cute_group_members{job="cute"}[10m]) > 0
              or cute:group_idle_seconds < 10 * 60
              or min_over_time(cute_group_idle_seconds{job="cute"}[9m]) < 1 * 60
            )

        # A member has stayed for three minutes without a backlog, which a scheduled job does not do.
        # A group that commits without members must have kept up for two hours.
        - record: cute:group_continuous
          expr: >-
            (
              max by (cluster, namespace, group, stream) (min_over_time(cute_group_members{job="cute"}[3m])) > 0
              and max_over_time(cute:group_wait_seconds[3m]) < 5 * 60
              and cute:group_wait_seconds offset 3m
            ) or (
              cute:group_active and cute:group_active offset 1h and cute:group_active offset 2h
              and max_over_time(cute:group_wait_seconds[2h]) < 15 * 60
            )

        # The backlog is shrinking. The waiting time can still rise, if the records arrived together.
        - record: cute:group_catching_up
          expr: >-
            cute:group_active and
            max by (cluster, namespace, group, stream) (max_over_time(cute_group_backlog{job="cute"}[4m]))
            < min by (cluster, namespace, group, stream) (min_over_time(cute_group_backlog{job="cute"}[4m] offset 5m))

        # Nothing has run for a week. Retention or a quiet stream can keep the waiting time shorter.
        - record: cute:group_abandoned
          expr: >-
            (cute:group_idle_seconds > 7 * 86400 or cute:group_wait_seconds > 7 * 86400)
            unless last_over_time(cute:group_active[7d])

        - alert: CuteGroupStuck
          expr: >-
            cute:group_wait_seconds > 15 * 60
            and abs(last_over_time(cute:group_due_at[5m]) - last_over_time(cute:group_due_at[5m] offset 15m)) < 1 * 60
            and cute:group_active and cute:group_active offset 15m
            unless cute:group_catching_up
          for: 5m
          labels: { severity: warning }
          annotations:
            summary: "Group {{ $labels.group }} is running, but a record of {{ $labels.stream }} has waited {{ $value | humanizeDuration }}. `cute group show` gives its offset."
            runbook: docs/runbooks/group-lag.md

        # The waiting time is rising, and is unusual for this time yesterday and last week. Unless the
        # group is continuous, it must also be unusual for the past week, which needs two days of history.
        - alert: CuteGroupLate
          expr: >-
            cute:group_wait_seconds > 15 * 60
            and cute:group_wait_seconds > cute:group_wait_seconds offset 15m
            and cute:group_wait_seconds > 1.5 * (
              0 * last_over_time(cute:group_continuous[5d])
              or quantile_over_time(0.9, cute:group_wait_seconds[7d] offset 1d)
              and last_over_time(cute:group_wait_seconds[1d] offset 2d)
            )
            unless cute:group_wait_seconds < 1.25 * max_over_time(cute:group_wait_seconds[4h] offset 22h)
            unless cute:group_wait_seconds < 1.25 * max_over_time(cute:group_wait_seconds[4h] offset 166h)
            unless cute:group_catching_up
            unless cute:group_abandoned
            unless on (cluster, namespace, group, stream) ALERTS{alertname="CuteGroupStuck", alertstate="firing"}
          for: 20m
          labels: { severity: warning }
          annotations:
            summary: "Group {{ $labels.group }} has stopped or is too slow: a record of {{ $labels.stream }} has waited {{ $value | humanizeDuration }}. `cute group show` lists its members."
            runbook: docs/runbooks/group-lag.md

        - alert: CuteGroupUnreadPartitions
          expr: >-
            max by (cluster, namespace, group, stream) (last_over_time(cute_group_unread_partitions{job="cute"}[5m])) > 0
            and (last_over_time(cute:group_active[1d]) or cute:group_idle_seconds < 1 * 86400)
          for: 15m
          labels: { severity: warning }
          annotations:
            summary: "Group {{ $labels.group }} does not read {{ $value }} of the partitions of {{ $labels.stream }}. `cute group show` names them."
            runbook: docs/runbooks/group-partitions.md

        # The share falls during a replay, and that of a nightly job was as high yesterday.
        - alert: CuteGroupNearRetention
          expr: >-
            cute:group_retention_used > 0.75
            and (min_over_time(cute:group_retention_used[1d]) <= 0.75 or cute:group_idle_seconds < 1 * 86400)
            and cute:group_retention_used >= last_over_time(cute:group_retention_used[15m] offset 5m)
            unless cute:group_retention_used < 0.1 + (max_over_time(cute:group_retention_used[4h] offset 22h) > 0.75)
            unless cute:group_catching_up
            unless cute:group_abandoned
          for: 10m
          labels: { severity: warning }
          annotations:
            summary: "Group {{ $labels.group }} is about to lose records: those that it has not read use {{ $value | humanizePercentage }} of the retention of {{ $labels.stream }}."
            runbook: docs/runbooks/group-loss.md

        - record: cute:group_lost_records
          expr: max by (cluster, namespace, group, stream) (cute_group_lost_records_total{job="cute"}) > 0

        # Records were lost lately. `increase` misses a counter that first appears above zero. Such a
        # count is new if it is the week's highest, and Prometheus was already scraping the cluster.
        - record: cute:group_losing
          expr: >-
            group by (cluster, namespace, group, stream) (
              increase(cute_group_lost_records_total{job="cute"}[15m]) > 0
              or cute:group_lost_records
              unless cute:group_lost_records <= max_over_time(cute:group_lost_records[7d] offset 15m)
              and on (cluster, namespace) up{job="cute"} offset 30m == 1
            )

        # A group that has been idle for a day is reported only for its first loss in a week.
        - alert: CuteGroupLostRecords
          expr: >-
            last_over_time(cute:group_losing[1h])
            unless (last_over_time(cute:group_losing[7d] offset 1h) unless cute:group_idle_seconds < 1 * 86400)
            unless last_over_time(cute:group_abandoned[2h])
          labels: { severity: warning }
          annotations:
            summary: "Retention or a trim removed records of {{ $labels.stream }} before group {{ $labels.group }} processed them."
            runbook: docs/runbooks/group-loss.md

        - record: cute:stream_records
          expr: max by (cluster, namespace, stream) (last_over_time(cute_stream_records_total{job="cute"}[5m]))

        # The current time, while a stream has had appends lately. The window is longer than that of
        # refusals, so an append in the same minute as a refusal counts as the later one.
        - record: cute:stream_appended_at
          expr: timestamp(cute:stream_records > 0 unless cute:stream_records == last_over_time(cute:stream_records[1h] offset 6m))

        # The current time, while a stream has had refusals lately. Their counters first appear above zero.
        - record: cute:stream_refused_at
          expr: >-
            time() * group by (cluster, namespace, stream, code) (
              increase(cute_stream_refusals_total{job="cute"}[5m]) > 0
              or cute_stream_refusals_total{job="cute"} > 0
              unless cute_stream_refusals_total{job="cute"} offset 5m
              and on (cluster, namespace, instance) up{job="cute"} offset 5m == 1
            )

        # No append has succeeded since a refusal. Where appends are not counted, as for unknown
        # streams, the refusals must continue. Expected refusals are ignored, and a full disk has its own alert.
        - alert: CuteStreamRefusals
          expr: >-
            last_over_time(cute:stream_refused_at{code!~"condition_failed|lease_lost|partition_required|producer_expired|session_lost|creation_forbidden|disk_full"}[1h])
            unless last_over_time(cute:stream_refused_at[1h]) <= ignoring (code) group_left () last_over_time(cute:stream_appended_at[1h])
            unless (last_over_time(cute:stream_refused_at[1h]) < time() - 3 * 60 unless ignoring (code) cute:stream_records)
          for: 10m
          labels: { severity: warning }
          annotations:
            summary: "Appends {{ with $labels.stream }}to {{ . }} {{ end }}are refused with {{ $labels.code }}. The nodes' logs name the client."
            runbook: docs/runbooks/refused-appends.md
