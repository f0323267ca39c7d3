//! The selector tokenizer and parser.

use super::{FIELDS, Field, MAX_SELECTOR, Number, Pattern, Subject, Test};
use longshore_wire::task::{NodeState, WantedState};
use longshore_wire::{Code, Failure, Role};
use std::cmp::Ordering;

/// Maximum nesting depth of parentheses and `!`.
const MAX_DEPTH: usize = 32;
/// How much of the text at an error's position the message quotes.
const SHOWN: usize = 20;

/// The variants of the selector syntax. Apply parses with all of them, so changing one needs a new feature level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Grammar {
    /// `<` and `>` are ordinary characters of a word.
    Original,
    /// Adds [`EXTENDED_SIGNS`].
    Extended,
    /// Like `Extended`, but rejects likely user errors.
    Typed,
}

/// A word or an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token<'a> {
    Open,
    Close,
    And,
    Or,
    Not,
    Equal,
    NotEqual,
    Like,
    NotLike,
    Order(&'static [Ordering]),
    Word(&'a str),
    Quoted(&'a str),
}

/// The operators of the original grammar, longest first.
const SIGNS: [(&str, Token<'static>); 8] = [
    ("&&", Token::And),
    ("||", Token::Or),
    ("!=", Token::NotEqual),
    ("(", Token::Open),
    (")", Token::Close),
    ("!", Token::Not),
    ("=", Token::Equal),
    ("~", Token::Like),
];

/// Tried before [`SIGNS`].
const EXTENDED_SIGNS: [(&str, Token<'static>); 6] = [
    ("==", Token::Equal),
    ("!~", Token::NotLike),
    ("<=", Token::Order(&[Ordering::Less, Ordering::Equal])),
    (">=", Token::Order(&[Ordering::Greater, Ordering::Equal])),
    ("<", Token::Order(&[Ordering::Less])),
    (">", Token::Order(&[Ordering::Greater])),
];

/// An error holds the byte offset and a message.
type Located<T> = Result<T, (usize, String)>;

/// Parses a selector; `None` if it is empty.
pub(super) fn parse(text: &str, grammar: Grammar) -> Result<Option<Test>, Failure> {
    let located = |(at, why): (usize, String)| {
        let shown: String = text[at..].chars().take(SHOWN).collect();
        let place = match shown.trim() {
            "" => "at its end".to_owned(),
            shown => format!("at character {} (`{shown}`)", text[..at].chars().count() + 1),
        };
        Failure::new(Code::Invalid, format!("invalid selector {place}: {why}"))
    };
    check_length(text)?;
    let tokens = tokens(text, grammar).map_err(located)?;
    if tokens.is_empty() {
        return Ok(None);
    }
    let mut parser = Parser { tokens: &tokens, end: text.len(), grammar };
    let test = parser.any(0).map_err(located)?;
    match parser.tokens.first() {
        None => Ok(Some(test)),
        Some((at, Token::Close)) => Err(located((*at, "unmatched closing parenthesis".to_owned()))),
        Some((at, _)) => Err(located((*at, "write && (and) or || (or) between two conditions".to_owned()))),
    }
}

pub(super) fn check_length(text: &str) -> Result<(), Failure> {
    if text.len() > MAX_SELECTOR {
        let message = format!("the selector has {} bytes; the limit is {MAX_SELECTOR}", text.len());
        return Err(Failure::new(Code::Invalid, message));
    }
    Ok(())
}

/// Puts spaces around the `<`, `<=`, `>` and `>=` of a valid selector, so that the original grammar rejects it.
pub(super) fn space_comparisons(text: &str) -> String {
    let mut spaced = String::new();
    let mut copied = 0;
    for pair in tokens(text, Grammar::Extended).unwrap_or_default().windows(2) {
        if let [(sign, Token::Order(_)), (value, _)] = *pair {
            spaced.extend([text[copied..sign].trim_end(), " ", text[sign..value].trim_end(), " "]);
            copied = value;
        }
    }
    spaced + &text[copied..]
}

fn tokens(text: &str, grammar: Grammar) -> Located<Vec<(usize, Token<'_>)>> {
    let (extended, delimiters) = match grammar {
        Grammar::Original => (&[][..], "!=~&|(),'\""),
        Grammar::Extended | Grammar::Typed => (&EXTENDED_SIGNS[..], "!=~&|(),'\"<>"),
    };
    let mut tokens = Vec::new();
    let mut at = 0;
    while let Some(next) = text[at..].chars().next() {
        let rest = &text[at..];
        if next.is_whitespace() {
            at += next.len_utf8();
        } else if let Some((sign, token)) = extended.iter().chain(&SIGNS).find(|(sign, _)| rest.starts_with(sign)) {
            tokens.push((at, *token));
            at += sign.len();
        } else if let '"' | '\'' = next {
            let length = rest[1..].find(next).ok_or_else(|| (at, format!("the closing {next} is missing")))?;
            tokens.push((at, Token::Quoted(&rest[1..=length])));
            at += length + 2;
        } else if let '&' | '|' | ',' = next {
            return Err((at, "write && for `and`, || for `or`".to_owned()));
        } else {
            let is_delimiter = |character: char| character.is_whitespace() || delimiters.contains(character);
            let length = rest.find(is_delimiter).unwrap_or(rest.len());
            if grammar == Grammar::Typed && "“”„‘’".contains(next) {
                return Err((at, format!("{next} is a typographic quote; write \" or '")));
            }
            tokens.push((at, Token::Word(&rest[..length])));
            at += length;
        }
    }
    Ok(tokens)
}

struct Parser<'a> {
    /// The tokens that have not been consumed yet.
    tokens: &'a [(usize, Token<'a>)],
    /// The length of the whole text in bytes.
    end: usize,
    grammar: Grammar,
}

impl<'a> Parser<'a> {
    fn peek(&self) -> Option<Token<'a>> {
        self.tokens.first().map(|(_, token)| *token)
    }

    fn next(&mut self) -> Option<Token<'a>> {
        let (first, rest) = self.tokens.split_first()?;
        self.tokens = rest;
        Some(first.1)
    }

    fn take(&mut self, wanted: Token<'_>) -> bool {
        let found = self.peek() == Some(wanted);
        if found {
            self.next();
        }
        found
    }

    /// The byte offset of the next token.
    fn at(&self) -> usize {
        self.tokens.first().map_or(self.end, |(at, _)| *at)
    }

    fn any(&mut self, depth: usize) -> Located<Test> {
        let first = self.all(depth)?;
        let mut operands = vec![first];
        while self.take(Token::Or) {
            operands.push(self.all(depth)?);
        }
        Ok(if operands.len() == 1 { operands.remove(0) } else { Test::Any(operands) })
    }

    fn all(&mut self, depth: usize) -> Located<Test> {
        let first = self.test(depth)?;
        let mut operands = vec![first];
        while self.take(Token::And) {
            operands.push(self.test(depth)?);
        }
        Ok(if operands.len() == 1 { operands.remove(0) } else { Test::All(operands) })
    }

    fn test(&mut self, depth: usize) -> Located<Test> {
        let at = self.at();
        if depth > MAX_DEPTH {
            return Err((at, format!("more than {MAX_DEPTH} parentheses and ! are nested")));
        }
        match self.next() {
            Some(Token::Not) => Ok(Test::Not(Box::new(self.test(depth + 1)?))),
            Some(Token::Open) => {
                let test = self.any(depth + 1)?;
                let end = self.at();
                if self.take(Token::Close) {
                    Ok(test)
                } else {
                    Err((end, "a closing parenthesis is missing".to_owned()))
                }
            }
            Some(Token::Word(name)) => match FIELDS.iter().find(|(field, _)| *field == name) {
                Some((_, field)) => self.parse_field(name, *field),
                None if self.grammar == Grammar::Typed && name.contains(['*', '?']) => {
                    Err((at, "a label's name cannot be a pattern; to match node names, write name~edge-*".to_owned()))
                }
                None => self.label(at, name),
            },
            Some(Token::Quoted(name)) => self.label(at, name),
            _ => Err((at, "a condition is missing, for example dc=eu".to_owned())),
        }
    }

    fn label(&mut self, at: usize, name: &str) -> Located<Test> {
        let parts: Vec<&str> = name.split(';').collect();
        if parts.len() > 2 || parts.iter().any(|part| part.trim().is_empty()) {
            return Err((at, "a label must be NAME or NAME;KEY, such as core or core;group".to_owned()));
        }
        Ok(match self.comparison()? {
            Some(comparison) => comparison.of(Subject::Label(name.to_owned())),
            None => Test::Has(name.to_owned()),
        })
    }

    fn parse_field(&mut self, name: &str, field: Field) -> Located<Test> {
        let after = self.at();
        let Some(comparison) = self.comparison()? else {
            return Err((after, format!("`{name}` needs a value, for example {name}={}", field.example())));
        };
        if let Pattern::Equal(value) = &comparison.pattern {
            field.check(value).map_err(|why| (after, why))?;
        }
        if matches!(comparison.pattern, Pattern::Order(..)) && field != Field::ShortId {
            return Err((after, format!("`{name}` is not a number; compare it with =, !=, ~ or !~")));
        }
        Ok(comparison.of(Subject::Field(field)))
    }

    fn comparison(&mut self) -> Located<Option<Comparison>> {
        let Some(sign @ (Token::Equal | Token::NotEqual | Token::Like | Token::NotLike | Token::Order(_))) =
            self.peek()
        else {
            return Ok(None);
        };
        self.next();
        let at = self.at();
        let (value, is_quoted) = match self.next() {
            Some(Token::Word(value)) => (value, false),
            Some(Token::Quoted(value)) => (value, true),
            Some(Token::Order(_)) => {
                return Err((at, "the operators are =, ==, !=, ~, !~, <, <=, > and >=".to_owned()));
            }
            _ => return Err((at, "a value is missing".to_owned())),
        };
        if value.contains(';') {
            let why = "a value cannot contain `;`; write && between two conditions: core;group=a && core;master";
            return Err((at, why.to_owned()));
        }
        // `!=` is rejected even with quotes: patterns are often quoted, and this error would match every node.
        let is_suspect = sign == Token::NotEqual || (sign == Token::Equal && !is_quoted);
        if self.grammar == Grammar::Typed && is_suspect && value.contains(['*', '?']) {
            let why = "= and != do not expand the wildcards * and ?; write ~ or !~ for a pattern (site!~live-*), or = with quotes for the literal text";
            return Err((at, why.to_owned()));
        }
        let pattern = match sign {
            Token::Like | Token::NotLike => Pattern::Like(value.to_owned()),
            Token::Order(accepted) => {
                let why = "< and > compare plain numbers, such as 16 or 0.5; quote any text that contains them";
                Pattern::Order(accepted, Number::parse(value).ok_or_else(|| (at, why.to_owned()))?)
            }
            _ => Pattern::Equal(value.to_owned()),
        };
        Ok(Some(Comparison { is_negated: matches!(sign, Token::NotEqual | Token::NotLike), pattern }))
    }
}

/// The operator and value that follow a name.
struct Comparison {
    is_negated: bool,
    pattern: Pattern,
}

impl Comparison {
    fn of(self, subject: Subject) -> Test {
        let test = Test::Compare(subject, self.pattern);
        if self.is_negated { Test::Not(Box::new(test)) } else { test }
    }
}

impl Field {
    /// The field's possible values; empty if it can have any value.
    fn values(self) -> Vec<String> {
        match self {
            Self::State => NodeState::ALL.iter().map(ToString::to_string).collect(),
            Self::Wanted => WantedState::ALL.iter().map(ToString::to_string).collect(),
            Self::Role => [Role::Control, Role::Worker].iter().map(ToString::to_string).collect(),
            Self::Name | Self::Id | Self::ShortId | Self::Version => Vec::new(),
        }
    }

    fn check(self, value: &str) -> Result<(), String> {
        let values = self.values();
        if values.is_empty() || values.iter().any(|allowed| allowed == value) {
            return Ok(());
        }
        Err(format!("`{value}` is not one of {}", values.join(", ")))
    }

    const fn example(self) -> &'static str {
        match self {
            Self::Name => "edge-7",
            Self::Id => "01K0…",
            Self::ShortId => "7",
            Self::Role => "worker",
            Self::State | Self::Wanted => "ready",
            Self::Version => env!("CARGO_PKG_VERSION"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Option<Test>, Failure> {
        super::parse(text, Grammar::Typed)
    }

    #[test]
    fn likely_user_errors_are_rejected_with_their_cause() {
        for (text, cause) in [
            ("site!=live-*", "wildcards"),
            ("site!='live-?'", "wildcards"),
            ("!(name=edge-*)", "wildcards"),
            ("!edge-*", "pattern"),
            ("site!=“live”", "typographic"),
            ("ram<16GB", "plain numbers"),
            ("version<0.2", "not a number"),
            ("ram=>16", "operators"),
            ("dc<>eu", "operators"),
        ] {
            assert!(parse(text).is_err_and(|failure| failure.message.contains(cause)), "{text}");
            assert!(super::parse(text, Grammar::Original).is_ok(), "a stored {text} stays valid");
        }
    }

    #[test]
    fn errors_include_position() {
        for (text, place) in [
            ("dc=eu,gpu", "character 6 (`,gpu`)"),
            ("ä & b", "character 3 (`& b`)"),
            ("dc=eu gpu", "character 7 (`gpu`)"),
            ("dc=", "at its end"),
            ("dc===eu", "character 5"),
            ("!", "at its end"),
            ("(gpu", "at its end"),
            ("gpu)", "character 4"),
            ("gpu && || b", "character 8"),
            ("name~\"edge", "character 6"),
            ("state", "at its end"),
            ("state=redy", "character 6"),
            (";;", "character 1"),
            ("a && core;group=a;master", "character 17"),
        ] {
            let failure = parse(text).unwrap_err();
            assert!(failure.message.contains(place), "{text}: {failure}");
        }
        assert!(parse(&"x".repeat(MAX_SELECTOR + 1)).is_err());
        assert!(parse(&"!".repeat(MAX_SELECTOR)).is_err() && parse(&"(".repeat(MAX_SELECTOR)).is_err());
        assert!(parse(&format!("{}a", "!".repeat(MAX_DEPTH))).is_ok());
    }
}
