//! Resolves the time zone of a schedule or window: an IANA name, or the machine's own zone.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use longshore_wire::deployment::LOCAL_TIME_ZONE;
use longshore_zones::newest_rules;

/// January and July 2020, in Unix seconds. All rules in use agree on these.
const SETTLED_TIMES: [i64; 2] = [1_577_836_800, 1_593_561_600];

/// The time zone that `local` stands for. The default is that of a machine without one, where `local` means UTC.
#[derive(Debug, Clone)]
pub struct LocalZone(TimeZone);

/// A name that is neither a time zone's nor `local`.
#[derive(Debug, thiserror::Error)]
#[error(
    "the name is not in the IANA time zone database; expected a name such as \"Europe/Berlin\", or \"{LOCAL_TIME_ZONE}\""
)]
pub struct UnknownTimeZone;

impl LocalZone {
    /// Reads this machine's zone.
    pub fn system() -> Self {
        Self(TimeZone::system())
    }

    pub fn named(name: &str) -> Self {
        newest_rules(name).map(Self).unwrap_or_default()
    }

    pub fn is_known(&self) -> bool {
        !self.0.is_unknown()
    }

    /// Returns the newest rules of the zone.
    pub(super) fn rules(&self) -> TimeZone {
        let offsets =
            |zone: &TimeZone| SETTLED_TIMES.map(|time| Some(zone.to_offset(Timestamp::from_second(time).ok()?)));
        // The name is wrong if a container has the host's file mounted over its own `/etc/localtime` link.
        let named = self.0.iana_name().and_then(newest_rules).filter(|named| offsets(named) == offsets(&self.0));
        named.unwrap_or_else(|| self.0.clone())
    }
}

impl Default for LocalZone {
    fn default() -> Self {
        Self(TimeZone::unknown())
    }
}

pub(crate) fn find_time_zone(name: &str, local: &LocalZone) -> Result<TimeZone, UnknownTimeZone> {
    if name == LOCAL_TIME_ZONE {
        return Ok(local.rules());
    }
    newest_rules(name).ok_or(UnknownTimeZone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vancouver_has_no_winter_time_from_2026_on() {
        let offset = LocalZone::named("America/Vancouver").rules().to_offset("2026-12-01T00:00Z".parse().unwrap());
        assert_eq!(offset.seconds(), -7 * 3600);
    }
}
