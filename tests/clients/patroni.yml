# Settings for both members of the PostgreSQL cluster; the rest is in PATRONI_ variables. The test fills in the timeout.
scope: weft
bootstrap:
  # The timeouts are long, so that a stall neither expires a lease nor makes Patroni give up on the store. Patroni still renews its
  # lease every second.
  dcs: {ttl: 1000, loop_wait: 1, retry_timeout: $TIMEOUT}
  initdb: [encoding: UTF8, locale: C, no-sync]
postgresql:
  use_unix_socket: false
  authentication:
    superuser: {username: postgres, password: of-the-test}
    replication: {username: replicator, password: of-the-test}
  parameters: {unix_socket_directories: '', shared_buffers: 8MB, fsync: 'off'}
  pg_hba: [host all all all scram-sha-256, host replication all all scram-sha-256]
