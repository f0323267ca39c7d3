//! Refusals: the server names the dangers of a request, and the caller repeats it with its consent.

use std::fmt;

/// A refusal lists this many dangers for each consent, so that one about a whole fleet stays readable.
const MAX_LISTED_DANGERS: usize = 10;

enums! {
    /// A way to accept a danger: a value of the header `X-Longshore-Consent`, and the command's flag of the same name.
    pub enum Consent {
        /// A task may start without its data.
        Empty,
        /// Data may be deleted.
        Purge,
        /// Accepts any other danger.
        Force,
    }
}

impl Consent {
    const ALL: [Self; 3] = [Self::Empty, Self::Purge, Self::Force];
}

responses! {
    /// A consequence of a request that loses data, leaks or gives a wrong result.
    #[derive(PartialEq, Eq)]
    pub struct Danger {
        /// The consent that accepts it.
        pub consent: Consent,
        /// What would happen.
        pub text: String,
    }
}

impl Danger {
    /// Creates a danger. `text` is a clause, such as "db would start without its data on w2".
    pub fn new(consent: Consent, text: impl Into<String>) -> Self {
        Self { consent, text: text.into() }
    }
}

/// The consents that a request carries. It is displayed as the value of the header.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Consents([bool; Consent::ALL.len()]);

impl Consents {
    /// Parses the header. An unknown word is no consent, so the request is refused with the words that it needs.
    pub fn from_header(value: &str) -> Self {
        Self(Consent::ALL.map(|consent| value.split(',').any(|word| word.trim() == consent.to_string())))
    }

    /// Adds a consent if `is_given`, which is usually a flag.
    #[must_use]
    pub fn with(self, consent: Consent, is_given: bool) -> Self {
        Self(Consent::ALL.map(|other| self.contains(other) || (is_given && other == consent)))
    }

    /// Adds the consents that these dangers need.
    #[must_use]
    pub fn accepting(self, dangers: &[Danger]) -> Self {
        dangers.iter().fold(self, |consents, danger| consents.with(danger.consent, true))
    }

    /// Whether this consent is given.
    pub fn contains(self, consent: Consent) -> bool {
        self.iter().any(|given| given == consent)
    }

    /// Checks that each danger is accepted.
    ///
    /// # Errors
    /// A refusal with the dangers that are not.
    pub fn check(self, dangers: impl IntoIterator<Item = Danger>) -> Result<(), Refusal> {
        let mut open = Vec::from_iter(dangers.into_iter().filter(|danger| !self.contains(danger.consent)));
        open.sort_by_key(|danger| danger.consent as u8);
        open.dedup();
        let mut dangers = Vec::new();
        for group in open.chunk_by(|a, b| a.consent == b.consent) {
            dangers.extend(group.iter().take(MAX_LISTED_DANGERS).cloned());
            if group.len() > MAX_LISTED_DANGERS {
                dangers.push(Danger::new(group[0].consent, format!("and {} more", group.len() - MAX_LISTED_DANGERS)));
            }
        }
        if dangers.is_empty() { Ok(()) } else { Err(Refusal { dangers }) }
    }

    fn iter(self) -> impl Iterator<Item = Consent> {
        Consent::ALL.into_iter().zip(self.0).filter_map(|(consent, is_given)| is_given.then_some(consent))
    }
}

impl fmt::Display for Consents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.iter().map(|consent| consent.to_string())).join(", "))
    }
}

/// The reason why a request was not carried out: dangers that its caller has not accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub(crate) dangers: Vec<Danger>,
}

impl Refusal {
    /// The dangers that were not accepted.
    pub fn dangers(&self) -> &[Danger] {
        &self.dangers
    }

    /// The consents that the request lacks.
    pub fn missing_consents(&self) -> Consents {
        Consents::default().accepting(&self.dangers)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dangers = Vec::from_iter(self.dangers.iter().map(|danger| danger.text.as_str())).join("; ");
        let flags = Vec::from_iter(self.missing_consents().iter().map(|consent| format!("--{consent}"))).join(" ");
        write!(f, "refused: {dangers}. To go ahead anyway, add {flags}")
    }
}

impl std::error::Error for Refusal {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_danger_needs_its_own_consent() {
        let dangers = [Danger::new(Consent::Force, "a job runs again"), Danger::new(Consent::Empty, "db starts empty")];
        let check = |header| Consents::from_header(header).check(dangers.clone()).map_err(|it| it.to_string());
        assert_eq!(
            check("yes").unwrap_err(),
            "refused: db starts empty; a job runs again. To go ahead anyway, add --empty --force"
        );
        assert_eq!(check("force,purge").unwrap_err(), "refused: db starts empty. To go ahead anyway, add --empty");
        assert_eq!(check(&Consents::default().accepting(&dangers).to_string()), Ok(()));
    }

    #[test]
    fn long_refusal_still_names_every_consent() {
        let many = (0..10_000).map(|site| Danger::new(Consent::Empty, site.to_string()));
        let refusal = Consents::default().check(many.chain([Danger::new(Consent::Force, "last")])).unwrap_err();
        assert!(refusal.to_string().ends_with("; 9; and 9990 more; last. To go ahead anyway, add --empty --force"));
    }
}
