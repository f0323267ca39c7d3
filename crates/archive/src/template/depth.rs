//! Limits how deep a template's syntax tree is. MiniJinja bounds nested brackets, but not a chain such as `1 + 1 + …`,
//! which its compiler and its destructors then walk recursively.

use minijinja::machinery::{Token, tokenize};
use minijinja::syntax::SyntaxConfig;
use minijinja::{Error, ErrorKind};

/// The number of tokens in one expression, or of `elif` branches in a template. The items of a list count separately.
const MAX_CHAIN: usize = 2000;

pub(super) fn check(source: &str) -> Result<(), Error> {
    // The number of tokens before each bracket that is still open.
    let mut outer = Vec::new();
    let (mut length, mut branches) = (0, 0);
    // The compiler reports a syntax error later.
    for (token, span) in tokenize(source, false, SyntaxConfig::default()).map_while(Result::ok) {
        match token {
            Token::VariableStart | Token::BlockStart => (outer, length) = (Vec::new(), 0),
            Token::ParenOpen | Token::BracketOpen | Token::BraceOpen => {
                length += 1;
                outer.push(length);
            }
            Token::ParenClose | Token::BracketClose | Token::BraceClose => length = outer.pop().unwrap_or(length),
            Token::Comma => length = outer.last().copied().unwrap_or(length),
            Token::Ident("elif") => branches += 1,
            _ => length += 1,
        }
        if length.max(branches) > MAX_CHAIN {
            let detail = format!("line {} has more than {MAX_CHAIN} terms or branches in a row", span.start_line);
            return Err(Error::new(ErrorKind::SyntaxError, detail));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_chain_is_refused_and_a_long_list_is_not() {
        for link in ["+1", "|abs", ".a", "[0]", "+max(1,2)", " if 1 else 1"] {
            assert!(check(&format!("{{{{ 1{} }}}}", link.repeat(MAX_CHAIN))).is_err(), "{link}");
        }
        assert!(check(&format!("{{% if 1 %}}{}", "{% elif 1 %}".repeat(MAX_CHAIN + 1))).is_err());
        assert!(check(&format!("{{{{ [{}] }}}}", "[1 + 1], ".repeat(MAX_CHAIN)).repeat(3)).is_ok());
    }
}
