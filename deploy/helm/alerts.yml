# Prometheus alert rules for the coordinator's /metrics. Test them with: promtool test rules ../test/alerts-test.yml
# Give coordinators that share a store the same target label `federation`, because only the leader serves metrics.
groups:
  - name: starling
    rules:
      - alert: StarlingDown
        expr: up{job="starling"} == 0 unless on (federation) up{job="starling", federation!=""} == 1
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "The coordinator {{ $labels.instance }} is not responding. Workers are waiting for it." }

      - alert: StarlingNotServing
        expr: starling_serving == 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "The coordinator is running but not serving, because its disk is full or a certificate has expired. See /health.json." }

      # The coordinator retries until the write succeeds, and the workers wait in the meantime.
      - alert: StarlingStoreFails
        expr: increase(starling_store_errors_total[5m]) > 0
        labels: { severity: critical }
        annotations: { summary: "The coordinator {{ $labels.instance }} cannot write to its disk. See /health.json for the cause." }

      # A single coordinator with a shared store raises no alert, unless it had a standby in the last day.
      - alert: StarlingNoStandby
        expr: >-
          starling_standbys_ready == 0 and on (federation)
          (count by (federation) (up{job="starling"}) > 1 or max_over_time(starling_standbys_ready[1d]) > 0)
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "No standby could take over from {{ $labels.instance }}. `starling health` with all addresses shows why." }

      - alert: StarlingDeletionsPending
        expr: min_over_time(starling_store_pending_deletions[15m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "Deleted models and noise secrets remain in object storage. See /health.json for the cause." }

      - alert: StarlingStoreAtRisk
        expr: starling_store_warnings > 0
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "The coordinator {{ $labels.instance }} leads despite a problem with its store or its secrets. See /health.json." }

      - alert: StarlingRestarts
        expr: changes(process_start_time_seconds{job="starling"}[30m]) > 2
        labels: { severity: warning }
        annotations: { summary: "The coordinator {{ $labels.instance }} was started {{ $value }} times in half an hour. Check whether it is running out of memory." }

      # The forecast needs at least five hours of history, so that one new run does not look like a trend.
      - alert: StarlingDiskFillsUp
        expr: starling_free_bytes < 2e9 or (starling_free_bytes and predict_linear(starling_free_bytes[6h], 86400) < 0 and starling_free_bytes offset 5h)
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $value | humanize1024 }}B of disk space is left for runs and models. The disk is nearly full, or will be within a day." }

      # A failed run stays in the list permanently, so the alert fires only for an hour after the change of state.
      - alert: StarlingRunFailed
        expr: starling_run_state{state="failed"} == 1 unless starling_run_state{state="failed"} offset 1h unless on (federation, run) starling_run_state{state="failed", federation!=""} offset 1h
        labels: { severity: warning }
        annotations: { summary: "Run {{ $labels.run }} failed. See `starling run list` for the cause." }

      # A round with enough updates closes at its deadline. For a run without a deadline, an hour is assumed.
      - alert: StarlingRunStuck
        expr: time() - starling_round_deadline_timestamp_seconds > 60 or time() - (starling_round_opened_timestamp_seconds unless starling_round_deadline_timestamp_seconds) - 3600 > 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "Run {{ $labels.run }}: the open round is {{ $value | humanizeDuration }} overdue. Updates are missing, or the round cannot be written to disk." }

      # Such a run has no open round, and the absence of one site may not show in the number of workers.
      - alert: StarlingRunWaiting
        expr: starling_run_state{state="waiting"} == 1
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "Run {{ $labels.run }} has been waiting for 15 minutes. `starling run list` shows the cause, such as an absent site or a missing approval." }

      # The state `known` is not a useful baseline, because it includes workers for 90 days after they have left.
      - alert: StarlingWorkersMissing
        expr: >-
          starling_workers{state="connected"} < 0.8 * max_over_time(starling_workers{state="connected"}[1d])
          or starling_workers{state="connected"} < on (federation) group_left
          0.8 * max by (federation) (max_over_time(starling_workers{state="connected", federation!=""}[1d]))
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} workers are connected, less than 80 % of the peak in the last day." }

      # 30-day certificates (`certificate_s`) are renewed after 20 days. The workers' own series are excluded, because
      # the coordinator already reports every certificate.
      - alert: StarlingCertificateEnds
        expr: starling_certificate_expiration_timestamp_seconds{role!="authority", job!="worker"} - time() < 5 * 86400
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "The certificate of {{ $labels.role }} {{ $labels.name }} expires in {{ $value | humanizeDuration }} and was not renewed. A worker with an expired certificate needs a new join token." }

      - alert: StarlingAuthorityEnds
        expr: starling_certificate_expiration_timestamp_seconds{role="authority"} - time() < 60 * 86400
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "The certificate authority expires in {{ $value | humanizeDuration }}. Create a new one with `starling ca init`, and enrol all participants again." }

      - alert: StarlingWorkersQuarantined
        expr: starling_workers{state="quarantined"} > 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} worker(s) quarantined after repeated rejected updates." }

      - alert: StarlingWorkerShutOut
        expr: max by (instance, run, worker, remedy) (starling_run_worker_alert{kind="worker_excluded"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "Worker {{ $labels.worker }} is shut out of run {{ $labels.run }}: {{ $labels.remedy }}." }

      - alert: StarlingUpdatesRejected
        expr: sum by (instance, run, reason) (increase(starling_rejected_total[15m])) > 5
        labels: { severity: info }
        annotations: { summary: "Run {{ $labels.run }}: updates are being rejected. Reason: {{ $labels.reason }}." }

      - alert: StarlingPrivacyNearlySpent
        expr: starling_epsilon / starling_epsilon_budget > 0.9
        labels: { severity: info }
        annotations: { summary: "The data set of run {{ $labels.run }} has less than 10 % of its privacy budget left." }
