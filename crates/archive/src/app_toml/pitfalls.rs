//! Finds values in `app.toml` that are valid, but do not mean what their author expects.

use super::AppToml;
use crate::ArchiveError;
use crate::template::{self, INPUT_NAMES};
use crate::timetable::{CronSchedule, cron_mistake, cron_warning};
use longshore_wire::Runtime;
use longshore_wire::app::Flow;
use longshore_wire::deployment::LOCAL_TIME_ZONE;
use longshore_wire::health::Probe;

/// How many ticks of a schedule packing lists.
const LISTED_TICKS: usize = 3;
/// This many CPUs are more likely meant as MHz, as in Nomad, whose default is 100.
const IMPLAUSIBLE_CPUS: u32 = 100;

impl AppToml {
    /// Fails for a value with which a task would run, but not as it was meant to.
    pub(crate) fn check_pitfalls(&self) -> Result<(), ArchiveError> {
        let of_flows = self.flows.iter().filter_map(|(name, flow)| {
            let (key, reason) = flow_mistakes(self.runtime_of(flow), flow).into_iter().next()?;
            Some(self.file.error_in_flow(name, key, reason).to_string())
        });
        let of_requests = self.requests.iter().filter_map(|(name, request)| {
            let word = request.entry.iter().find(|word| uses_inputs(word))?;
            Some(format!("requests.{name}.entry: {word:?} is not a template; write the value itself"))
        });
        of_flows.chain(of_requests).next().map_or(Ok(()), |mistake| Err(ArchiveError::Refused(mistake)))
    }

    /// Returns the warnings about all flows, each with its location.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (name, Flow { settings, reserve, .. }) in &self.flows {
            let mut warn = |key, reason: String| warnings.push(self.file.error_in_flow(name, key, reason).to_string());
            for (key, millicores) in [("reserve", reserve.cpu), ("limits", settings.limits.cpu.unwrap_or(0))] {
                if let count @ IMPLAUSIBLE_CPUS.. = millicores / 1000 {
                    warn(key, format!("`cpu` is {count} whole CPUs, not MHz; half a CPU is 0.5 or \"500m\""));
                }
            }
            if let Some(warning) = settings.schedule.as_ref().and_then(|schedule| cron_warning(&schedule.cron)) {
                warn("schedule", warning);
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

/// Whether a text would use a worker's inputs as a template. Other braces are meant for the program.
fn uses_inputs(text: &str) -> bool {
    template::referenced_roots(text).is_some_and(|roots| INPUT_NAMES.iter().any(|name| roots.contains(*name)))
}

/// Returns the mistakes in a flow, each with the key that it concerns.
fn flow_mistakes(runtime: &Runtime, Flow { settings, args, .. }: &Flow) -> Vec<(&'static str, String)> {
    let mut mistakes = Vec::new();
    let reason = "would be passed as written, because arguments are not templates; set a variable in `env` instead";
    if let Some(word) =
        settings.entry.iter().skip(usize::from(*runtime == Runtime::Exec)).find(|word| uses_inputs(word))
    {
        mistakes.push(("entry", format!("{word:?} {reason}")));
    }
    for (name, _) in args.iter().filter(|(_, default)| default.as_str().is_some_and(uses_inputs)) {
        mistakes.push(("args", format!("the default of '{name}' {reason}")));
    }
    for (key, value) in [("image", &settings.image), ("user", &settings.user)] {
        if value.as_deref().is_some_and(uses_inputs) {
            mistakes.push((key, "this key is not a template; write the value itself".to_owned()));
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
            mistakes.push((key, format!("${name} {reason}")));
        }
    }
    // A lower-case name is more likely meant for the program, like `$host` in a log format.
    let is_conventional = |name: &str| name.len() > 1 && !name.contains(|letter: char| letter.is_ascii_lowercase());
    for (variable, value) in &settings.env {
        if let Some(name) = shell_variables(value).find(|name| is_defined(name) || is_conventional(name)) {
            mistakes.push(("env", format!(
                "${name} in {variable} is not expanded; write the whole value, or use an input such as {{{{ dirs.app }}}}. \
                 If you mean a dollar sign, write {{{{ '$' }}}}"
            )));
        }
    }
    let of_schedule = settings.schedule.as_ref().and_then(|schedule| cron_mistake(&schedule.cron));
    mistakes.extend(of_schedule.map(|mistake| ("schedule", mistake)));
    mistakes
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
    fn a_mistake_is_refused() {
        for (lines, expected) in [
            (
                "entry = ['x', '--site={{ labels.site }}']",
                "flows.main.entry: \"--site={{ labels.site }}\" would be passed as written",
            ),
            ("entry = ['x', '$LONGSHORE_CONFIG/a.conf']", "$LONGSHORE_CONFIG is not expanded"),
            ("entry = ['x']\nenv.PATH = '/opt/bin:$PATH'", "$PATH in PATH is not expanded"),
            ("entry = ['x']\nenv.URL = 'http://${HOST}/'", "$HOST in URL is not expanded"),
            ("entry = ['x']\nargs.url = 'mqtt://{{ labels.broker }}'", "the default of 'url'"),
            ("entry = ['x']\n[requests.a]\nentry = ['x', '{{ node.name }}']", "requests.a.entry"),
            ("entry = ['x']\nschedule.cron = '30 2 * * * *'", "is seconds"),
        ] {
            let error = app(lines).check_pitfalls().unwrap_err().to_string();
            assert!(error.contains(expected), "{lines}: {error}");
        }
        assert!(app("entry = ['x']\nreserve.cpu = 500").warnings().concat().contains("500 whole CPUs"));
    }

    #[test]
    fn text_for_other_programs_is_accepted() {
        for lines in [
            "entry = ['{{ node.arch }}/x', '{{.Id}}']",
            "entry = ['/bin/sh', '-ec', 'exec x $LONGSHORE_CONFIG']",
            "entry = ['x']\nenv.FORMAT = '$host costs $5'\nenv.LITERAL = \"{{ '$' }}PATH\"",
        ] {
            app(lines).check_pitfalls().unwrap();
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
