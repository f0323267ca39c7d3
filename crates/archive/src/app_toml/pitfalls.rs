//! Warns about values in `app.toml` that are valid, but probably do not mean what their author expects.

use super::AppToml;
use crate::manifest::EXEC;
use crate::template::{self, INPUT_NAMES};
use crate::timetable::{CronSchedule, cron_warnings};
use longshore_wire::app::Flow;
use longshore_wire::deployment::LOCAL_TIME_ZONE;
use longshore_wire::health::Probe;

/// How many ticks of a schedule packing lists.
const LISTED_TICKS: usize = 3;
/// This many CPUs are more likely meant as MHz, as in Nomad, whose default is 100.
const IMPLAUSIBLE_CPUS: u32 = 100;

impl AppToml {
    /// Returns the warnings about all flows and requests, each with its location.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (name, flow) in &self.flows {
            let locate = |(key, reason): (&str, String)| self.file.error_in_flow(name, key, &reason).to_string();
            warnings.extend(flow_warnings(self.runtime_of(flow), flow).into_iter().map(locate));
        }
        for (name, request) in &self.requests {
            if let Some(word) = request.entry.iter().find(|word| template::referenced_roots(word).is_some()) {
                warnings
                    .push(format!("requests.{name}.entry: {word:?} is used as written, because it is not a template"));
            }
        }
        warnings
    }

    /// Describes when each scheduled flow would run next after `now`, which is in Unix milliseconds.
    pub(crate) fn describe_schedules(&self, now: u64) -> Vec<String> {
        let describe = |(name, flow): (&String, &Flow)| {
            let schedule = flow.settings.schedule.as_ref()?;
            let ticks = CronSchedule::new(schedule, &crate::LocalZone::system())
                .ok()?
                .format_ticks_after(now, LISTED_TICKS)
                .join(", ");
            let zone =
                if schedule.time_zone == LOCAL_TIME_ZONE { "each worker's time zone" } else { &schedule.time_zone };
            Some(format!("the schedule of flow '{name}' is next due at {ticks} ({zone})"))
        };
        self.flows.iter().filter_map(describe).collect()
    }
}

/// Returns the warnings about a flow, each with the key that it concerns.
fn flow_warnings(runtime: &str, Flow { settings, args, reserve, .. }: &Flow) -> Vec<(&'static str, String)> {
    let mut warnings = Vec::new();
    let mut literal_words = settings.entry.iter().skip(usize::from(runtime == EXEC));
    if let Some(word) = literal_words.find(|word| template::referenced_roots(word).is_some()) {
        let reason = "is passed as written, because arguments are not templates; set a variable in `env` instead";
        warnings.push(("entry", format!("{word:?} {reason}")));
    }
    let uses_inputs = |text: &str| {
        template::referenced_roots(text).is_some_and(|roots| INPUT_NAMES.iter().any(|name| roots.contains(*name)))
    };
    for (name, _) in args.iter().filter(|(_, default)| default.as_str().is_some_and(uses_inputs)) {
        let reason = "is passed as written, because arguments are not templates; set a variable in `env` instead";
        warnings.push(("args", format!("the default of '{name}' {reason}")));
    }
    for (key, value) in [("image", &settings.image), ("user", &settings.user)] {
        if value.as_deref().is_some_and(uses_inputs) {
            warnings.push((key, "the value is used as written, because it is not a template".to_owned()));
        }
    }
    let is_defined = |name: &&str| {
        settings.env.contains_key(*name) || name.starts_with("LONGSHORE_") || matches!(*name, "PATH" | "HOME")
    };
    let probe = match settings.health.as_ref().map(|health| &health.probe) {
        Some(Probe::Command(words)) => words.as_slice(),
        _ => &[],
    };
    for (key, words) in [("entry", settings.entry.as_slice()), ("health", probe)] {
        let mut variables =
            words.iter().take_while(|word| !is_script_option(word)).flat_map(|word| shell_variables(word));
        if let Some(name) = variables.find(is_defined) {
            let reason = "is not expanded, because no shell runs the command; use [\"/bin/sh\", \"-c\", \"exec …\"]";
            warnings.push((key, format!("${name} {reason}")));
        }
    }
    // A lower-case name is more likely meant for the program, like `$host` in a log format.
    let is_conventional = |name: &str| name.len() > 1 && !name.contains(|letter: char| letter.is_ascii_lowercase());
    for (variable, value) in &settings.env {
        if let Some(name) = shell_variables(value).find(|name| is_defined(name) || is_conventional(name)) {
            warnings.push(("env", format!(
                "${name} in {variable} is not expanded; write the whole value, or use an input such as {{{{ dirs.app }}}}. \
                 If you mean a dollar sign, write {{{{ '$' }}}}"
            )));
        }
    }
    for (key, millicores) in [("reserve", reserve.cpu), ("limits", settings.limits.cpu.unwrap_or(0))] {
        if let count @ IMPLAUSIBLE_CPUS.. = millicores / 1000 {
            warnings.push((key, format!("`cpu` is {count} whole CPUs, not MHz; half a CPU is 0.5 or \"500m\"")));
        }
    }
    if let Some(schedule) = &settings.schedule {
        warnings.extend(cron_warnings(&schedule.cron).into_iter().map(|warning| ("schedule", warning)));
    }
    warnings
}

/// Whether a word is an option such as `-c` or `-ec`, after which a shell takes its script.
fn is_script_option(word: &str) -> bool {
    word.strip_prefix('-')
        .is_some_and(|flags| flags.contains('c') && flags.bytes().all(|flag| flag.is_ascii_lowercase()))
}

/// Returns the names that a shell would expand in `text`: those of `$NAME` and `${NAME}`.
fn shell_variables(text: &str) -> impl Iterator<Item = &str> {
    text.split('$').skip(1).filter_map(|rest| {
        let rest = rest.strip_prefix('{').unwrap_or(rest);
        let name = rest.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').next()?;
        name.starts_with(|first: char| !first.is_ascii_digit()).then_some(name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses an `app.toml` whose `[flows.main]` table has these lines.
    fn app(lines: &str) -> AppToml {
        crate::app_toml::parse("app.toml".as_ref(), &format!("[flows.main]\n{lines}\n")).unwrap()
    }

    #[test]
    fn likely_mistake_gets_a_warning() {
        for (lines, expected) in [
            (
                "entry = ['x', '--site={{ labels.site }}']",
                "flows.main.entry: \"--site={{ labels.site }}\" is passed as written",
            ),
            ("entry = ['x', '$LONGSHORE_CONFIG/a.conf']", "$LONGSHORE_CONFIG is not expanded"),
            ("entry = ['x']\nenv.PATH = '/opt/bin:$PATH'", "$PATH in PATH is not expanded"),
            ("entry = ['x']\nenv.URL = 'http://${HOST}/'", "$HOST in URL is not expanded"),
            ("entry = ['x']\nargs.url = 'mqtt://{{ labels.broker }}'", "the default of 'url'"),
            ("entry = ['x']\n[requests.a]\nentry = ['x', '{{ node.name }}']", "requests.a.entry"),
            ("entry = ['x']\nschedule.cron = '30 2 * * * *'", "is seconds"),
            ("entry = ['x']\nreserve.cpu = 500", "500 whole CPUs"),
        ] {
            let warnings = app(lines).warnings();
            assert!(warnings.len() == 1 && warnings[0].contains(expected), "{lines}: {warnings:?}");
        }
    }

    #[test]
    fn text_for_other_programs_gets_no_warning() {
        for lines in [
            "entry = ['{{ node.arch }}/x', '{{.Id}}']",
            "entry = ['/bin/sh', '-ec', 'exec x $LONGSHORE_CONFIG']",
            "entry = ['x']\nenv.FORMAT = '$host costs $5'\nenv.LITERAL = \"{{ '$' }}PATH\"",
        ] {
            assert_eq!(app(lines).warnings(), [""; 0], "{lines}");
        }
    }

    #[test]
    fn next_three_ticks_are_listed_in_the_schedules_time_zone() {
        let app = app("entry = ['x']\nschedule = { cron = '0 3 */2 * +MON', time_zone = 'Europe/Berlin' }");
        let ticks = "Mon 2027-01-25 03:00:00, Mon 2027-02-01 03:00:00, Mon 2027-02-15 03:00:00 (Europe/Berlin)";
        assert_eq!(
            app.describe_schedules(1_800_000_000_000),
            [format!("the schedule of flow 'main' is next due at {ticks}")]
        );
    }
}
