# Alert rules for Prometheus, made from the product's own list of problems: docs/metrics.md.
# Severity: critical (somebody, at once), warning (today), info (nobody is to be woken).
groups:
  - name: cfs
    rules:
      - alert: CfsNotAnswering
        expr: up{job=~"cfs.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "see whether the process runs, and its log; cfs status names what is concerned"
      - alert: CfsNoLeader
        expr: count by (cluster) (up{job=~"cfs.*"}) unless on (cluster) count by (cluster) (cfs_cluster_health) or absent(up{job=~"cfs.*"})
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No metadata node leads the cluster, or none is watched"
          description: "start the metadata nodes; cfs status names what is concerned"
      - alert: CfsFilesWait
        expr: cfs_client_silent_seconds > 15
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Programs that use {{ $labels.instance }} wait: the cluster does not answer it"
          description: "see the network between it and the metadata and storage nodes; cfs status names what is concerned"
      - alert: CfsChangesLost
        expr: cfs_client_lost_files > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} lost what programs had written: it was cut off for long"
          description: "its log names the files; cfs umount and cfs mount end this; cfs status names what is concerned"
      - alert: CfsS3Errors
        expr: increase(cfs_s3_errors_total{status=~"5..",status!="501"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} answers S3 requests with status {{ $labels.status }}"
          description: "search its log for s3_request_failed and http_answer_failed; cfs status names what is concerned"
      - alert: CfsSiteLagHigh
        expr: (max by (job, cluster) (cfs_site_lag_seconds) or last_over_time((max by (job, cluster) (cfs_site_lag_seconds))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 3600
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The secondary site is more than an hour behind"
          description: "cfs site status says why; cfs status names what is concerned"
      - alert: CfsSiteFailover
        expr: max by (job, cluster) (max_over_time(cfs_site_term[1h])) > min by (job, cluster) (min_over_time(cfs_site_term[1h]))
        labels: {severity: warning}
        annotations:
          summary: "The sites changed roles within the last hour"
          description: "cfs admin events shows the failover; cfs status names what is concerned"
      - alert: CfsShardSilent
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="shard_silent"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="shard_silent"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "A shard has no leader: a part of the namespace waits"
          description: "bring its metadata nodes back; cfs status names what is concerned"
      - alert: CfsQuorumLost
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="quorum_lost"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="quorum_lost"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Half or more of a metadata group's replicas are down"
          description: "start its metadata nodes; if most are lost for good: cfs node recover-meta; cfs status names what is concerned"
      - alert: CfsGroupStuck
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="group_stuck"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="group_stuck"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A metadata group has a leader and does not commit"
          description: "look at its nodes' disks and the network between them; cfs status names what is concerned"
      - alert: CfsWritesWait
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="writes_wait"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="writes_wait"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Too few storage nodes are in: writes wait"
          description: "start or add storage nodes; cfs status names what is concerned"
      - alert: CfsDataUnreadable
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="data_unreadable"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="data_unreadable"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "So many storage nodes are missing that some data may be unreadable"
          description: "bring any of them back, with its disks; cfs status names what is concerned"
      - alert: CfsStorageFull
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="storage_full"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="storage_full"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A storage node is full"
          description: "delete something, or add storage; cfs status names what is concerned"
      - alert: CfsMetaDiskFull
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="meta_disk_full"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="meta_disk_full"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A metadata node's disk is full: it keeps nothing new"
          description: "free space there; cfs status names what is concerned"
      - alert: CfsDataBare
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="data_bare"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="data_bare"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Some data survives no further loss of a storage node"
          description: "start what is missing before anything else; cfs status names what is concerned"
      - alert: CfsDataThinner
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="data_thinner"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="data_thinner"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Some data survives fewer losses than the profile promises"
          description: "start what is missing; cfs status names what is concerned"
      - alert: CfsMetadataBare
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="metadata_bare"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="metadata_bare"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Metadata survives no further loss of a metadata node"
          description: "start the missing ones; cfs status names what is concerned"
      - alert: CfsRepairHeld
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="repair_held"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="repair_held"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A repair failed or is paused: what was lost is not made anew"
          description: "cfs admin jobs says why; then cfs admin job resume; cfs status names what is concerned"
      - alert: CfsDamageOpen
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="damage_open"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="damage_open"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Scrub or fsck found damage that nothing has mended"
          description: "cfs admin findings --files names the files at risk; cfs status names what is concerned"
      - alert: CfsCertificateEnding
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="certificate_ending"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="certificate_ending"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "A node's certificate ends within days and is not being renewed"
          description: "look at its log, and restart it; cfs status names what is concerned"
      - alert: CfsNodeDown
        expr: (max by (job, cluster, name, role) (cfs_cluster_node{state="down"} or 0 * cfs_cluster_node) or last_over_time((max by (job, cluster, name, role) (cfs_cluster_node{state="down"} or 0 * cfs_cluster_node))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.role }} node {{ $labels.name }} is down"
          description: "start it, or replace it; cfs status names what is concerned"
      - alert: CfsNodeOut
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="node_out"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="node_out"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A node is out, and what it held is not elsewhere yet"
          description: "start it, or replace it; cfs status names what is concerned"
      - alert: CfsNodeUnheard
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="node_unheard"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="node_unheard"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A new root leader has not heard of a node yet"
          description: "if that lasts, see whether it runs; cfs status names what is concerned"
      - alert: CfsNodeNotStarted
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="node_not_started"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="node_not_started"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1h
        labels: {severity: info}
        annotations:
          summary: "A node has joined and was never heard of"
          description: "start it; cfs status names what is concerned"
      - alert: CfsNodeUnreachable
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="node_unreachable"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="node_unreachable"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A node runs, and others cannot reach it"
          description: "see on which address it listens, and the firewall; cfs status names what is concerned"
      - alert: CfsClockWrong
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="clock_wrong"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="clock_wrong"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A node's clock differs from most"
          description: "timedatectl set-ntp true; cfs status names what is concerned"
      - alert: CfsVersionsDiffer
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="versions_differ"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="versions_differ"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1d
        labels: {severity: info}
        annotations:
          summary: "Nodes run different versions"
          description: "finish the upgrade; cfs status names what is concerned"
      - alert: CfsLevelBehind
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="level_behind"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="level_behind"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "After an upgrade a node is not at the cluster's level"
          description: "look at its log; cfs status names what is concerned"
      - alert: CfsUpgradeOpen
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="upgrade_open"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="upgrade_open"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1d
        labels: {severity: info}
        annotations:
          summary: "The cluster's level is older than the software of every node"
          description: "when you will not go back: cfs admin upgrade finish; cfs status names what is concerned"
      - alert: CfsSiteLate
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="site_late"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="site_late"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Nothing new has reached the other site for a while"
          description: "see that both run and reach each other; cfs status names what is concerned"
      - alert: CfsSitePaused
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="site_paused"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="site_paused"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Replication to the secondary site is paused"
          description: "cfs site resume; cfs status names what is concerned"
      - alert: CfsSiteFull
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="site_full"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="site_full"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The secondary site is out of space, so replication has stopped"
          description: "add storage there, delete its local snapshots, or delete data at the primary; cfs status names what is concerned"
      - alert: CfsFailbackDue
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="failback_due"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="failback_due"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "After a failover the old primary's last changes are unmerged, and replication waits"
          description: "cfs failback; if the old primary is gone for good, cfs site forget; cfs status names what is concerned"
      - alert: CfsReplicasFew
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="replicas_few"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="replicas_few"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Metadata groups have too few replicas, and get no others"
          description: "see that three metadata nodes run; cfs status names what is concerned"
      - alert: CfsReplicasBuilding
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="replicas_building"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="replicas_building"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Replicas of metadata are not built after a long time"
          description: "look at the log of the node that gets them; cfs status names what is concerned"
      - alert: CfsReplicaDoubtful
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="replica_doubtful"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="replica_doubtful"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A metadata node lost the end of its log and does not vote yet"
          description: "see that the others run: it catches up from them; cfs status names what is concerned"
      - alert: CfsReplicaLate
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="replica_late"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="replica_late"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A metadata node is behind the others"
          description: "look at its load, its disk and its log; cfs status names what is concerned"
      - alert: CfsMetasFew
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="metas_few"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="metas_few"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1d
        labels: {severity: info}
        annotations:
          summary: "With fewer than three metadata nodes the loss of one stops everything"
          description: "add some; cfs status names what is concerned"
      - alert: CfsDiskComplaint
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="disk_complaint"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="disk_complaint"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A storage node complains of a disk"
          description: "check the disk; cfs node replace-disk gives a dead one up; cfs status names what is concerned"
      - alert: CfsDiskMissing
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="disk_missing"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="disk_missing"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A storage node runs without a disk that holds data"
          description: "mount it, or give it up: cfs node replace-disk; cfs status names what is concerned"
      - alert: CfsDiskCritical
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="disk_critical"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="disk_critical"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A disk is above the critical watermark"
          description: "delete something, or add storage now; cfs status names what is concerned"
      - alert: CfsDiskFilling
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="disk_filling"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="disk_filling"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A disk is above the warning watermark"
          description: "add storage before it is full; cfs status names what is concerned"
      - alert: CfsFragmentsLost
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="fragments_lost"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="fragments_lost"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A disk lost fragments to damage: they are made anew from others"
          description: "check the disk's health; cfs status names what is concerned"
      - alert: CfsReadsRefused
        expr: increase(cfs_storage_refused_reads_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A disk of {{ $labels.instance }} gave wrong bytes; readers got the right ones from others"
          description: "check the disk's health; cfs status names what is concerned"
      - alert: CfsGroupsIncomplete
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="groups_incomplete"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="groups_incomplete"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "Placement groups have long lacked a member that is out"
          description: "cfs admin jobs shows the repair; cfs status names what is concerned"
      - alert: CfsProfileUnfilled
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="profile_unfilled"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="profile_unfilled"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Too few storage nodes are in for the profile: new data takes more room"
          description: "start or add storage nodes; cfs status names what is concerned"
      - alert: CfsProfileUnfinished
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="profile_unfinished"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="profile_unfinished"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1d
        labels: {severity: info}
        annotations:
          summary: "Some data may not have the form of the profile yet"
          description: "start all storage nodes: then it is rewritten; cfs status names what is concerned"
      - alert: CfsNodeEmpty
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="node_empty"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="node_empty"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1d
        labels: {severity: info}
        annotations:
          summary: "A storage node holds nothing"
          description: "cfs admin rebalance fills it, cfs admin node remove forgets it; cfs status names what is concerned"
      - alert: CfsJobFailed
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="job_failed"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="job_failed"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A job failed and waits for somebody"
          description: "cfs admin jobs says why; then cfs admin job resume, or cancel; cfs status names what is concerned"
      - alert: CfsSnapshotsLate
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="snapshots_late"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="snapshots_late"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Snapshots that a schedule wants are not taken"
          description: "see the error; cfs status names what is concerned"
      - alert: CfsTrashUntold
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="trash_untold"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="trash_untold"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Not every shard knows how long the trash keeps what is removed"
          description: "see the error; cfs status names what is concerned"
      - alert: CfsQuotasUnwatched
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="quotas_unwatched"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="quotas_unwatched"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Soft limits of quotas are not watched"
          description: "see the error; cfs status names what is concerned"
      - alert: CfsRestoreUnfinished
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="restore_unfinished"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="restore_unfinished"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Metadata was restored: some files wait until their data is found again"
          description: "start all storage nodes; cfs admin jobs shows how far it is; cfs status names what is concerned"
      - alert: CfsRestoreLosses
        expr: (max by (job, cluster) (cfs_cluster_problems{kind="restore_losses"}) or last_over_time((max by (job, cluster) (cfs_cluster_problems{kind="restore_losses"}))[30m:15s]) unless on (job, cluster) cfs_cluster_health) > 0
        labels: {severity: warning}
        annotations:
          summary: "Restored metadata refers to data that is gone for good"
          description: "cfs admin scrub --deep names the files; cfs status names what is concerned"
