//! The validation of a config, its defaults and its flags.

use quorate::{Config, SnapshotPolicy};

#[test]
fn settings_are_validated_in_order() {
    let mut config = Config {
        heartbeat_interval: 0,
        heartbeat_min_interval: Some(150),
        max_payload_entries: 0,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(0),
        snapshot_max_chunk_size: 0,
        log_stage_capacity: Some(0),
        ..Config::default()
    };
    let mut fails = |text: &str, change: fn(&mut Config)| {
        assert_eq!(config.clone().validate().unwrap_err().to_string(), text);
        change(&mut config);
    };
    fails("heartbeat_interval must be > 0; use enable_heartbeat to turn heartbeats off", |config| {
        (config.heartbeat_interval, config.heartbeat_min_interval) = (50, Some(100))
    });
    fails(
        "heartbeat_interval(50) + heartbeat_min_interval(100) must be < election_timeout_min(150)",
        |config| config.heartbeat_min_interval = Some(99),
    );
    fails("max_payload_entries must be > 0", |config| config.max_payload_entries = 1);
    fails(
        "snapshot_policy LogsSinceLast threshold must be > 0; use Never to disable automatic snapshots",
        |config| config.snapshot_policy = SnapshotPolicy::Never,
    );
    fails("snapshot_max_chunk_size must be > 0", |config| config.snapshot_max_chunk_size = 1 << 63);
    fails(
        &format!("snapshot_max_chunk_size(9223372036854775808) must be <= {} on this target", isize::MAX),
        |config| config.snapshot_max_chunk_size = isize::MAX as u64,
    );
    fails("log_stage_capacity must be > 0", |config| config.log_stage_capacity = None);
    config.validate().unwrap();
}

#[test]
fn optional_settings_have_their_former_defaults() {
    let config = Config::default();
    assert_eq!(
        (config.api_batch_capacity, config.api_batch_linger_ms, config.backoff.as_deref()),
        (Some(4096), Some(0), Some("200ms"))
    );
    let unset = Config { backoff: None, ..Config::default() }.validate().unwrap();
    assert!(unset.build_backoff().take(3).eq(config.build_backoff().take(3)));
}

#[cfg(feature = "clap")]
#[test]
fn new_switches_have_flags() {
    let build = |line: &str| Config::build(&Vec::from_iter(line.split(' ')));
    let switches = |config: Config| {
        [
            config.enable_relaxed_read,
            config.enable_local_lease_read,
            config.enable_unbounded_state_machine_buffer,
        ]
    };
    assert_eq!(format!("{:?}", build("node").unwrap()), format!("{:?}", Config::default()));
    assert_eq!(switches(Config::default()), [None; 3]);
    for (value, is_on) in [("", true), ("=false", false), (" false", false)] {
        let flags = ["relaxed-read", "local-lease-read", "unbounded-state-machine-buffer"]
            .map(|name| format!(" --enable-{name}{value}"));
        assert_eq!(switches(build(&format!("node{}", flags.concat())).unwrap()), [Some(is_on); 3]);
    }
    assert!(build("node --send-snapshot-timeout=1").is_err());
}
