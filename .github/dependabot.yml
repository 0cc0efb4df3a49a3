version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule:
      interval: monthly
    groups:
      compatible:
        update-types: [minor, patch]
    ignore:
      # See Cargo.toml. A test fails for a later version that does the same.
      - dependency-name: rustls
        versions: ["0.23.49"]
      # Our code depends on their file format and their internals.
      - dependency-name: redb
      - dependency-name: raft*
  - package-ecosystem: gomod
    directory: /tests
    schedule:
      interval: monthly
    groups:
      all:
        patterns: ["*"]
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
