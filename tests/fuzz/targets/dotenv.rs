//! Fuzzes the statements of a `.env` file and the patterns of Compose's interpolation, which workers read from archives.

use longshore_archive::Dotenv;
use longshore_archive::interpolation::{Pattern, Values, variables_in};

/// A NUL separates the app's file from the site's. The same two parts are a pattern and a value.
pub(crate) fn run(data: &[u8]) {
    let mut parts = data.splitn(2, |byte| *byte == 0).map(|part| Dotenv(part.to_vec()));
    let (app, site) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    assert!(app.merge(&Dotenv::default(), []) == app);
    let _ = (app.merge(&site, ["KEY"]), app.inputs());

    let (template, value) = (app.text(), site.text());
    let _ = variables_in(&template).count();
    let Some(pattern) = Pattern::parse(&template) else { return };
    let Some(name) = pattern.variables().next().filter(|_| !value.is_empty()) else { return };
    let result = pattern.render(&Values::from([(name.to_owned(), value.clone())]));
    assert_eq!(pattern.solve(name, &result, &Values::new()), Some(value.as_str()));
}
