//! Renames the environment variables of build 650837d, which had a single underscore between section and key.

use std::collections::BTreeMap;

/// All configuration keys of build 650837d, as pairs of a section and its space-separated keys. Other environment
/// variables are ignored, because Kubernetes sets some with the same prefix.
const KEYS: [(&str, &str); 13] = [
    ("NODE", "NAME ROLES DATA_DIR LABELS"),
    ("CLUSTER", "NAME DISCOVERY"),
    ("AUTH", "SECRET_FILE CREDENTIAL WORKER_SECRET_FILE WORKER_CREDENTIAL VERIFIERS_FILE"),
    ("TLS", "CERT_FILE KEY_FILE CA_FILE PIN_FILE VERIFY"),
    ("PROXY", "URL NO_PROXY"),
    ("API", "LISTEN SOCKET LOOPBACK TLS"),
    ("DNS", "NAMESERVERS TIMEOUT"),
    ("CONTROL", "VOTERS ON_STOP"),
    ("WORKER", "RUNTIMES ON_STOP"),
    ("LIMITS", "PENDING PENDING_PER_ADDRESS SESSIONS DISK_LOW_MIB"),
    ("SNAPSHOTS", "FOLDER EVERY KEEP"),
    (
        "TIMERS",
        "PING_EVERY PING_DEADLINE SESSION_LOST_AFTER CONNECT_TIMEOUT RECONNECT_MIN RECONNECT_MAX HEARTBEAT ELECTION_MIN \
         ELECTION_MAX VOTER_GRACE",
    ),
    ("LISTEN", "URI ADVERTISE"),
];

/// Renames `LONGSHORE_NODE_NAME` to `LONGSHORE_NODE__NAME`, and so on. If both are set, the new name wins.
pub fn rename_old_variables(
    variables: impl Iterator<Item = (String, String)>,
) -> impl Iterator<Item = (String, String)> {
    let mut variables: BTreeMap<String, String> = variables.collect();
    for (section, key) in KEYS.iter().flat_map(|(section, keys)| keys.split(' ').map(move |key| (section, key))) {
        let old = format!("LONGSHORE_{section}_{key}");
        let new = format!("LONGSHORE_{section}__{key}");
        let Some(mut value) = variables.remove(&old) else { continue };
        tracing::warn!("environment variable {old} is deprecated; rename it to {new}");
        // Paths in variables were relative to the working directory, not to the configuration file.
        if ["FILE", "DIR", "FOLDER", "SOCKET"].iter().any(|suffix| key.ends_with(suffix))
            && let Ok(path) = std::path::absolute(&value)
        {
            value = path.to_string_lossy().into_owned();
        }
        variables.entry(new).or_insert(value);
    }
    variables.into_iter()
}
