//! The selector tokenizer and parser.

use super::{Expr, FIELDS, Field, MAX_SELECTOR_BYTES, Number, Pattern, Subject};
use longshore_wire::task::{DesiredNodeState, NodeState};
use longshore_wire::{Code, Failure, Role};
use std::cmp::Ordering;

/// Maximum nesting depth of parentheses and `!`.
const MAX_DEPTH: usize = 32;
/// How much of the text at an error's position the message quotes.
const ERROR_EXCERPT_CHARS: usize = 20;

/// The variants of the selector syntax. Apply parses with all of them, so changing one needs a new feature level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Grammar {
    /// The first released syntax, which has no numeric comparisons: `<` and `>` are ordinary characters of a word.
    Original,
    /// Adds [`EXTENDED_OPERATORS`].
    Extended,
    /// Like `Extended`, but rejects likely user errors.
    Strict,
}

/// A word or an operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token<'a> {
    /// An opening parenthesis.
    Open,
    /// A closing parenthesis.
    Close,
    And,
    Or,
    Not,
    Equal,
    NotEqual,
    /// `~`, a glob match.
    Like,
    /// `!~`, a negated glob match.
    NotLike,
    /// `<`, `<=`, `>` or `>=`, with the orderings that satisfy it.
    Order(&'static [Ordering]),
    /// An unquoted label name, field name or value.
    Word(&'a str),
    /// The text between a pair of quotes.
    Quoted(&'a str),
}

/// The operators of the original grammar, longest first.
const OPERATORS: [(&str, Token<'static>); 8] = [
    ("&&", Token::And),
    ("||", Token::Or),
    ("!=", Token::NotEqual),
    ("(", Token::Open),
    (")", Token::Close),
    ("!", Token::Not),
    ("=", Token::Equal),
    ("~", Token::Like),
];

/// The operators that the extended grammar adds. They are tried before `OPERATORS`.
const EXTENDED_OPERATORS: [(&str, Token<'static>); 6] = [
    ("==", Token::Equal),
    ("!~", Token::NotLike),
    ("<=", Token::Order(&[Ordering::Less, Ordering::Equal])),
    (">=", Token::Order(&[Ordering::Greater, Ordering::Equal])),
    ("<", Token::Order(&[Ordering::Less])),
    (">", Token::Order(&[Ordering::Greater])),
];

/// The result of a parsing step. An error holds the byte offset and a message.
type ParseResult<T> = Result<T, (usize, String)>;

/// Parses a selector; `None` if it is empty.
pub(super) fn parse(text: &str, grammar: Grammar) -> Result<Option<Expr>, Failure> {
    let to_failure = |(offset, message): (usize, String)| {
        let excerpt: String = text[offset..].chars().take(ERROR_EXCERPT_CHARS).collect();
        let position = match excerpt.trim() {
            "" => "at its end".to_owned(),
            excerpt => format!("at character {} (`{excerpt}`)", text[..offset].chars().count() + 1),
        };
        Failure::new(Code::Invalid, format!("invalid selector {position}: {message}"))
    };
    check_length(text)?;
    let tokens = tokenize(text, grammar).map_err(to_failure)?;
    if tokens.is_empty() {
        return Ok(None);
    }
    let mut parser = Parser { tokens: &tokens, end: text.len(), grammar };
    let expr = parser.parse_or(0).map_err(to_failure)?;
    match parser.tokens.first() {
        None => Ok(Some(expr)),
        Some((offset, Token::Close)) => Err(to_failure((*offset, "unmatched closing parenthesis".to_owned()))),
        Some((offset, _)) => {
            Err(to_failure((*offset, "expected && (and) or || (or) between two conditions".to_owned())))
        }
    }
}

pub(super) fn check_length(text: &str) -> Result<(), Failure> {
    if text.len() > MAX_SELECTOR_BYTES {
        let message = format!("the selector has {} bytes; the limit is {MAX_SELECTOR_BYTES}", text.len());
        return Err(Failure::new(Code::Invalid, message));
    }
    Ok(())
}

/// Puts spaces around the `<`, `<=`, `>` and `>=` of a valid selector, so that the original grammar rejects it.
pub(super) fn space_comparisons(text: &str) -> String {
    let mut spaced = String::new();
    let mut copied = 0;
    for pair in tokenize(text, Grammar::Extended).unwrap_or_default().windows(2) {
        if let [(operator, Token::Order(_)), (value, _)] = *pair {
            spaced.extend([text[copied..operator].trim_end(), " ", text[operator..value].trim_end(), " "]);
            copied = value;
        }
    }
    spaced + &text[copied..]
}

/// Splits a selector into tokens, each with its byte offset in `text`.
fn tokenize(text: &str, grammar: Grammar) -> ParseResult<Vec<(usize, Token<'_>)>> {
    let (extended, delimiters) = match grammar {
        Grammar::Original => (&[][..], "!=~&|(),'\""),
        Grammar::Extended | Grammar::Strict => (&EXTENDED_OPERATORS[..], "!=~&|(),'\"<>"),
    };
    let mut tokens = Vec::new();
    let mut offset = 0;
    while let Some(next) = text[offset..].chars().next() {
        let rest = &text[offset..];
        if next.is_whitespace() {
            offset += next.len_utf8();
        } else if let Some((operator, token)) =
            extended.iter().chain(&OPERATORS).find(|(operator, _)| rest.starts_with(operator))
        {
            tokens.push((offset, *token));
            offset += operator.len();
        } else if let '"' | '\'' = next {
            let length = rest[1..].find(next).ok_or_else(|| (offset, format!("the closing {next} is missing")))?;
            tokens.push((offset, Token::Quoted(&rest[1..=length])));
            offset += length + 2;
        } else if let '&' | '|' | ',' = next {
            return Err((offset, "unknown operator; write && for `and`, || for `or`".to_owned()));
        } else {
            let is_delimiter = |character: char| character.is_whitespace() || delimiters.contains(character);
            let length = rest.find(is_delimiter).unwrap_or(rest.len());
            if grammar == Grammar::Strict && "“”„‘’".contains(next) {
                return Err((offset, format!("{next} is a typographic quote; write \" or '")));
            }
            tokens.push((offset, Token::Word(&rest[..length])));
            offset += length;
        }
    }
    Ok(tokens)
}

/// A recursive-descent parser over the tokens of a node selector.
struct Parser<'a> {
    /// The tokens that have not been consumed yet, each with its byte offset in the text.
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

    /// Skips the next token if it is `expected`, and returns whether it was.
    fn consume(&mut self, expected: Token<'_>) -> bool {
        let found = self.peek() == Some(expected);
        if found {
            self.next();
        }
        found
    }

    /// The byte offset of the next token.
    fn offset(&self) -> usize {
        self.tokens.first().map_or(self.end, |(offset, _)| *offset)
    }

    /// Parses operands joined by `||`.
    fn parse_or(&mut self, depth: usize) -> ParseResult<Expr> {
        let first = self.parse_and(depth)?;
        let mut operands = vec![first];
        while self.consume(Token::Or) {
            operands.push(self.parse_and(depth)?);
        }
        Ok(if operands.len() == 1 { operands.remove(0) } else { Expr::Any(operands) })
    }

    /// Parses operands joined by `&&`.
    fn parse_and(&mut self, depth: usize) -> ParseResult<Expr> {
        let first = self.parse_term(depth)?;
        let mut operands = vec![first];
        while self.consume(Token::And) {
            operands.push(self.parse_term(depth)?);
        }
        Ok(if operands.len() == 1 { operands.remove(0) } else { Expr::All(operands) })
    }

    /// Parses a negation, a parenthesized expression, or a test of one label or field.
    fn parse_term(&mut self, depth: usize) -> ParseResult<Expr> {
        let offset = self.offset();
        if depth > MAX_DEPTH {
            return Err((offset, format!("parentheses and `!` are nested more than {MAX_DEPTH} levels deep")));
        }
        match self.next() {
            Some(Token::Not) => Ok(Expr::Not(Box::new(self.parse_term(depth + 1)?))),
            Some(Token::Open) => {
                let expr = self.parse_or(depth + 1)?;
                let end = self.offset();
                if self.consume(Token::Close) {
                    Ok(expr)
                } else {
                    Err((end, "a closing parenthesis is missing".to_owned()))
                }
            }
            Some(Token::Word(name)) => match FIELDS.iter().find(|(field, _)| *field == name) {
                Some((_, field)) => self.parse_field(name, *field),
                None if self.grammar == Grammar::Strict && name.contains(['*', '?']) => Err((
                    offset,
                    "a label name cannot be a glob pattern; to match node names, write name~edge-*".to_owned(),
                )),
                None => self.parse_label(offset, name),
            },
            Some(Token::Quoted(name)) => self.parse_label(offset, name),
            _ => Err((offset, "expected a condition, such as dc=eu".to_owned())),
        }
    }

    /// Parses the optional comparison after the label `name`, which starts at byte `offset`. Without one, the
    /// expression tests that the label exists.
    fn parse_label(&mut self, offset: usize, name: &str) -> ParseResult<Expr> {
        let parts: Vec<&str> = name.split(';').collect();
        if parts.len() > 2 || parts.iter().any(|part| part.trim().is_empty()) {
            return Err((offset, "a label must be NAME or NAME;KEY, such as core or core;group".to_owned()));
        }
        Ok(match self.parse_comparison()? {
            Some(comparison) => comparison.into_expr(Subject::Label(name.to_owned())),
            None => Expr::Has(name.to_owned()),
        })
    }

    /// Parses and validates the comparison that must follow the node field `name`.
    fn parse_field(&mut self, name: &str, field: Field) -> ParseResult<Expr> {
        let after = self.offset();
        let Some(comparison) = self.parse_comparison()? else {
            return Err((after, format!("`{name}` needs a value, for example {name}={}", field.example())));
        };
        if let Pattern::Equal(value) = &comparison.pattern {
            field.check(value).map_err(|message| (after, message))?;
        }
        if matches!(comparison.pattern, Pattern::Order(..)) && field != Field::ShortId {
            return Err((after, format!("`{name}` is not a number; compare it with =, !=, ~ or !~")));
        }
        Ok(comparison.into_expr(Subject::Field(field)))
    }

    /// Parses an operator and its value; `None` if the next token is not a comparison operator.
    fn parse_comparison(&mut self) -> ParseResult<Option<Comparison>> {
        let Some(operator @ (Token::Equal | Token::NotEqual | Token::Like | Token::NotLike | Token::Order(_))) =
            self.peek()
        else {
            return Ok(None);
        };
        self.next();
        let offset = self.offset();
        let (value, is_quoted) = match self.next() {
            Some(Token::Word(value)) => (value, false),
            Some(Token::Quoted(value)) => (value, true),
            Some(Token::Order(_)) => {
                return Err((
                    offset,
                    "unknown operator; the valid operators are =, ==, !=, ~, !~, <, <=, > and >=".to_owned(),
                ));
            }
            _ => return Err((offset, "a value is missing".to_owned())),
        };
        if value.contains(';') {
            let message = "a value cannot contain `;`; write && between two conditions: core;group=a && core;master";
            return Err((offset, message.to_owned()));
        }
        // `!=` is rejected even with quotes: patterns are often quoted, and this error would match every node.
        let is_suspect = operator == Token::NotEqual || (operator == Token::Equal && !is_quoted);
        if self.grammar == Grammar::Strict && is_suspect && value.contains(['*', '?']) {
            let message = "= and != do not expand the wildcards * and ?; write ~ or !~ for a pattern (site!~live-*), or = with quotes for the literal text";
            return Err((offset, message.to_owned()));
        }
        let pattern = match operator {
            Token::Like | Token::NotLike => Pattern::Like(value.to_owned()),
            Token::Order(accepted) => {
                let message = "< and > compare plain numbers, such as 16 or 0.5; to match text that contains < or >, put it in quotes";
                Pattern::Order(accepted, Number::parse(value).ok_or_else(|| (offset, message.to_owned()))?)
            }
            _ => Pattern::Equal(value.to_owned()),
        };
        Ok(Some(Comparison { is_negated: matches!(operator, Token::NotEqual | Token::NotLike), pattern }))
    }
}

/// The operator and value that follow a name.
struct Comparison {
    is_negated: bool,
    pattern: Pattern,
}

impl Comparison {
    fn into_expr(self, subject: Subject) -> Expr {
        let expr = Expr::Compare(subject, self.pattern);
        if self.is_negated { Expr::Not(Box::new(expr)) } else { expr }
    }
}

impl Field {
    /// The field's possible values; empty if it can have any value.
    fn values(self) -> Vec<String> {
        match self {
            Self::State => NodeState::ALL.iter().map(ToString::to_string).collect(),
            Self::DesiredState => DesiredNodeState::ALL.iter().map(ToString::to_string).collect(),
            Self::Role => [Role::Control, Role::Worker].iter().map(ToString::to_string).collect(),
            Self::Name | Self::Id | Self::ShortId | Self::Version => Vec::new(),
        }
    }

    /// Rejects a value that the field can never have.
    fn check(self, value: &str) -> Result<(), String> {
        let values = self.values();
        if values.is_empty() || values.iter().any(|allowed| allowed == value) {
            return Ok(());
        }
        Err(format!("invalid field value `{value}`; expected one of {}", values.join(", ")))
    }

    /// An example value of the field, for error messages.
    const fn example(self) -> &'static str {
        match self {
            Self::Name => "edge-7",
            Self::Id => "01K0…",
            Self::ShortId => "7",
            Self::Role => "worker",
            Self::State | Self::DesiredState => "ready",
            Self::Version => env!("CARGO_PKG_VERSION"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Option<Expr>, Failure> {
        super::parse(text, Grammar::Strict)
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
        for (text, position) in [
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
            assert!(failure.message.contains(position), "{text}: {failure}");
        }
        assert!(parse(&"x".repeat(MAX_SELECTOR_BYTES + 1)).is_err());
        assert!(parse(&"!".repeat(MAX_SELECTOR_BYTES)).is_err() && parse(&"(".repeat(MAX_SELECTOR_BYTES)).is_err());
        assert!(parse(&format!("{}a", "!".repeat(MAX_DEPTH))).is_ok());
    }
}
