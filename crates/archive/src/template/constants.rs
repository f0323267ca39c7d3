//! Keeps the compiler from comparing a string with a number, as in `"2" > 8`.
//!
//! MiniJinja evaluates an expression of constants while compiling, which leaves no operator whose operands could be
//! converted.

use minijinja::machinery::{Span, Token, tokenize};
use minijinja::syntax::SyntaxConfig;

/// Returns the template with a filter on each string that is ordered against a number. The filter has no other effect.
pub(super) fn defer_comparisons(source: &str) -> String {
    // The compiler reports a syntax error later.
    let tokens: Vec<(Token<'_>, Span)> =
        tokenize(source, false, SyntaxConfig::default()).map_while(Result::ok).collect();
    let token_at = |index: usize, distance: isize| Some(&tokens.get(index.checked_add_signed(distance)?)?.0);
    let is_string = |token: Option<&Token<'_>>| matches!(token, Some(Token::Str(_) | Token::String(_)));
    let is_compared = |index: usize, side: isize| {
        matches!(token_at(index, side), Some(Token::Lt | Token::Lte | Token::Gt | Token::Gte))
            && matches!(token_at(index, 2 * side), Some(Token::Int(_) | Token::Float(_) | Token::Minus))
            // Adjacent strings are one constant, which must not be split.
            && !is_string(token_at(index, -side))
    };
    let mut result = String::with_capacity(source.len());
    let mut copied = 0;
    for (index, (token, span)) in tokens.iter().enumerate() {
        if is_string(Some(token)) && (is_compared(index, 1) || is_compared(index, -1)) {
            let (start, end) = (span.start_offset as usize, span.end_offset as usize);
            result.extend([&source[copied..start], "(", &source[start..end], "|string)"]);
            copied = end;
        }
    }
    result + &source[copied..]
}
