//! Recognizes valid cron expressions that mean something else in the scheduler that they were probably copied from.

use super::parse_cron;

/// Returns a warning for each way in which crontab, Nomad or Quartz would read a valid expression differently,
/// and for each step that is too long to be an interval.
pub fn cron_warnings(cron: &str) -> Vec<String> {
    let fields: Vec<&str> = cron.split_whitespace().collect();
    let [.., day, _month, weekday] = fields[..] else { return Vec::new() };
    let mut warnings = Vec::new();
    if let [five_fields @ .., "*"] = &fields[..]
        && five_fields.len() == 5
        && parse_cron(&five_fields.join(" ")).is_ok()
    {
        let five_fields = five_fields.join(" ");
        warnings.push(format!(
            "the first of the six fields in {cron:?} is seconds. If the last one is a year, as in Nomad, write \
             \"{five_fields}\"; if you mean seconds, write \"{five_fields} ?\""
        ));
    }
    let is_restricted = |field: &str| !matches!(field.split(',').next(), Some("*" | "?"));
    let has_star = day.starts_with('*') || weekday.starts_with('*');
    if has_star && is_restricted(day) && is_restricted(weekday) && !weekday.starts_with('+') {
        warnings.push(format!(
            "{cron:?} matches if either the day of the month or the weekday matches, whereas crontab requires both here. \
             Write the weekday as +{weekday} to require both, or a range in place of the * to accept either"
        ));
    }
    if fields.len() == 6 && day == "?" && weekday.starts_with(|first: char| first.is_ascii_digit()) {
        warnings.push(format!(
            "in {cron:?}, the weekday 1 is Monday, whereas in Quartz it is Sunday; write names such as MON to be unambiguous"
        ));
    }
    warnings.extend(step_warnings(cron, &fields));
    warnings
}

/// Warns about a step such as `*/90` in the minutes, which is longer than its field and so is not an interval.
fn step_warnings(cron: &str, fields: &[&str]) -> impl Iterator<Item = String> {
    let units = [
        (12, "months", "year"),
        (31, "days", "month"),
        (24, "hours", "day"),
        (60, "minutes", "hour"),
        (60, "seconds", "minute"),
    ];
    fields.iter().rev().skip(1).zip(units).filter_map(move |(field, (count, unit, period))| {
        let step: u32 = field.rsplit_once('/')?.1.parse().ok()?;
        (step > count).then(|| {
            format!("{field} in {cron:?} matches once per {period}, not every {step} {unit}, because a step restarts each {period}")
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_of_other_schedulers_get_a_warning() {
        for (cron, expected) in [
            ("30 2 * * * *", "write \"30 2 * * *\""),
            ("0 3 */2 * MON", "+MON"),
            ("0 3 1-7 * */2", "+*/2"),
            ("0 0 3 ? * 2", "Quartz"),
            ("*/90 * * * *", "once per hour"),
            ("0 0 */36 * * ?", "once per day"),
        ] {
            assert!(parse_cron(cron).is_ok() && cron_warnings(cron).concat().contains(expected), "{cron}");
        }
    }

    #[test]
    fn time_zone_in_the_expression_is_rejected_with_the_right_key() {
        assert!(parse_cron("CRON_TZ=Europe/Berlin 0 3 * * *").unwrap_err().to_string().contains("`time_zone`"));
    }

    #[test]
    fn unambiguous_expressions_get_none() {
        for cron in [
            "@daily",
            "*/60 * * * *",
            "0 3 */2 * *",
            "0 3 1 * MON",
            "0 3 */2 * +MON",
            "0 3 1-7 * +*/2",
            "30 2 * * * ?",
            "0 30 2 * * *",
        ] {
            assert!(parse_cron(cron).is_ok() && cron_warnings(cron).is_empty(), "{cron}");
        }
    }
}
