//! Checks the flows' `data_from` keys. A name that is not a flow's may be an instance's, which only the cluster knows.

use super::AppToml;
use crate::ArchiveError;
use longshore_wire::Runtime;
use longshore_wire::app::{Flow, check_name};

impl AppToml {
    pub(super) fn check_data_from(&self) -> Result<(), ArchiveError> {
        self.flows.iter().try_for_each(|(name, flow)| self.check_source(name, flow))
    }

    fn check_source(&self, name: &str, flow: &Flow) -> Result<(), ArchiveError> {
        let Some(source) = flow.settings.data_from.as_deref() else { return Ok(()) };
        let invalid = |reason: &str| self.file.error_in_flow(name, "data_from", reason);
        check_name("instance", source).map_err(|reason| invalid(&reason))?;
        if self.runtime_of(flow) == &Runtime::Compose {
            return Err(invalid("a Compose project cannot read other data; give this flow the runtime \"exec\""));
        }
        if source == name {
            return Err(invalid("a flow has its own data in LONGSHORE_DATA; name another instance of the app"));
        }
        let source_of = |name: &&str| self.flows.get(*name)?.settings.data_from.as_deref();
        if std::iter::successors(Some(source), source_of).take(self.flows.len()).any(|next| next == name) {
            return Err(invalid(&format!(
                "'{source}' in turn takes data from '{name}', so neither could be placed first"
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use crate::app_toml::parse;

    fn check(sources: &[(&str, &str)]) -> Result<(), String> {
        let flow = |(name, source): &(&str, &str)| format!("[flows.{name}]\nentry = ['x']\ndata_from = '{source}'\n");
        let text: String = sources.iter().map(flow).collect();
        parse("app.toml".as_ref(), &text).map(drop).map_err(|error| error.to_string())
    }

    #[test]
    fn own_flow_and_cycles_are_rejected() {
        assert_eq!(check(&[("backup", "dump"), ("dump", "db")]), Ok(()));
        assert!(check(&[("backup", "backup")]).unwrap_err().contains("flows.backup.data_from"));
        assert!(check(&[("a", "b"), ("b", "c"), ("c", "b")]).unwrap_err().contains("flows.b.data_from"));
        assert!(check(&[("a", "../db")]).unwrap_err().contains("flows.a.data_from"));
    }
}
