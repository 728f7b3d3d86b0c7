# Metrics that postgres_exporter has no collector for.
pg_checksum:
  master: true
  query: >-
    select coalesce(extract(epoch from max(checksum_last_failure)), 0)::float8 as last_failure_seconds
    from pg_catalog.pg_stat_database
  metrics:
    - last_failure_seconds:
        usage: GAUGE
        description: Unix time of the last data page checksum failure, or 0
