//! Recognizes valid cron expressions that mean something else in the scheduler that they were probably copied from.

use super::parse_cron;

/// Warns about six fields of which Nomad would read the last as the year.
pub fn cron_warning(cron: &str) -> Option<String> {
    let [five_fields @ .., "*"] = &Vec::from_iter(cron.split_whitespace())[..] else { return None };
    let rewritten = five_fields.join(" ");
    (five_fields.len() == 5 && parse_cron(&rewritten).is_ok()).then(|| {
        format!(
            "the first of the six fields in {cron:?} is seconds. If the last one is a year, as in Nomad, write \
             \"{rewritten}\"; if you mean seconds, write \"{rewritten} ?\""
        )
    })
}

/// Says why a new expression is refused: crontab, Nomad or Quartz would read it differently, or a step is too long to
/// be an interval. Each has a spelling that leaves no doubt.
pub fn cron_mistake(cron: &str) -> Option<String> {
    let fields: Vec<&str> = cron.split_whitespace().collect();
    let [.., day, _month, weekday] = fields[..] else { return None };
    // Such a job would run hourly in place of daily. In other forms, seconds are the likelier meaning.
    let is_fixed = |field: &str| !field.contains(['*', '/']);
    if matches!(fields[..], [minute, hour, "*", ..] if is_fixed(minute) && is_fixed(hour))
        && let Some(mistake) = cron_warning(cron)
    {
        return Some(mistake);
    }
    let is_restricted = |field: &str| !matches!(field.split(',').next(), Some("*" | "?"));
    let has_star = day.starts_with('*') || weekday.starts_with('*');
    if has_star && is_restricted(day) && is_restricted(weekday) && !weekday.starts_with('+') {
        return Some(format!(
            "{cron:?} matches if either the day of the month or the weekday matches, whereas crontab requires both here. \
             Write the weekday as +{weekday} to require both, or a range in place of the * to accept either"
        ));
    }
    if fields.len() == 6 && day == "?" && weekday.starts_with(|first: char| first.is_ascii_digit()) {
        return Some(format!(
            "in {cron:?}, the weekday 1 is Monday, whereas in Quartz it is Sunday; write names such as MON to be unambiguous"
        ));
    }
    step_mistakes(cron, &fields).next()
}

/// Finds a step such as `*/90` in the minutes, which is longer than its field and so is not an interval.
fn step_mistakes(cron: &str, fields: &[&str]) -> impl Iterator<Item = String> {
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
            format!("{field} in {cron:?} matches once per {period}, not every {step} {unit}, because a step restarts each {period}; list the times instead, as in 0,30")
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_of_other_schedulers_are_refused() {
        for (cron, expected) in [
            ("30 2 * * * *", "write \"30 2 * * *\""),
            ("0 3 */2 * MON", "+MON"),
            ("0 3 1-7 * */2", "+*/2"),
            ("0 0 3 ? * 2", "Quartz"),
            ("*/90 * * * *", "once per hour"),
            ("0 0 */36 * * ?", "once per day"),
        ] {
            assert!(parse_cron(cron).is_ok() && cron_mistake(cron).unwrap().contains(expected), "{cron}");
        }
    }

    #[test]
    fn six_fields_that_probably_start_with_seconds_get_only_a_warning() {
        for cron in ["*/5 * * * * *", "0 0 3 * * *"] {
            assert!(cron_mistake(cron).is_none() && cron_warning(cron).is_some(), "{cron}");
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
            assert!(parse_cron(cron).is_ok() && cron_mistake(cron).or(cron_warning(cron)).is_none(), "{cron}");
        }
    }
}
