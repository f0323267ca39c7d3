//! `secrets` and `registry_login` of a flow.

use super::Source;
use crate::ArchiveError;
use longshore_wire::secret::{MAX_PER_FLOW, check_name};
use std::collections::BTreeSet;
use toml::Spanned;

impl Source<'_> {
    /// The secrets that a flow declares. Its registry login is one of them.
    pub(super) fn secrets(
        &self,
        declared: Vec<Spanned<String>>,
        login: Option<&Spanned<String>>,
        image: Option<&Spanned<String>>,
    ) -> Result<BTreeSet<String>, ArchiveError> {
        if let Some(login) = login.filter(|_| image.is_none_or(|image| image.get_ref().starts_with("./"))) {
            return Err(self.wrong(login.span().start, "a login needs an image from a registry".to_owned()));
        }
        let mut names = BTreeSet::new();
        for name in declared.into_iter().chain(login.cloned()) {
            let at = name.span().start;
            let wrong =
                |rule| self.wrong(at, format!("{rule}; the value is given with `longshore secret put APP/NAME`"));
            check_name(name.get_ref()).map_err(wrong)?;
            names.insert(name.into_inner());
            if names.len() > MAX_PER_FLOW {
                return Err(self.wrong(at, format!("a flow has at most {MAX_PER_FLOW} secrets")));
            }
        }
        Ok(names)
    }
}

#[cfg(test)]
mod tests {
    use crate::app_toml::{APP_TOML, parse};
    use std::path::Path;

    #[test]
    fn a_login_is_a_secret_and_never_a_value() {
        let flow = |lines: &str| parse(Path::new(APP_TOML), &format!("runtime = 'docker'\n[flows.main]\n{lines}"));
        let app = flow("image = 'r.example/a'\nsecrets = ['db']\nregistry_login = 'pull'").unwrap();
        assert_eq!(Vec::from_iter(&app.flows["main"].secrets), ["db", "pull"]);
        for wrong in ["image = 'a'\nregistry_login = 'me:hunter2'", "image = './a.tar'\nregistry_login = 'pull'"] {
            let error = flow(wrong).err().unwrap().to_string();
            assert!(error.contains("registry_login") && !error.contains("hunter2"), "{error}");
        }
    }
}
