//! Splits an expression into tokens, and keeps the SQL parser away from everything but expressions.
//!
//! Only a few words are keywords. Columns can therefore be called `time`, `group` or `user`, and no query can be written.

use crate::{ExpressionError, calendar};
use sqlparser::{
    dialect::{Dialect, Precedence},
    parser::{Parser, ParserError},
    tokenizer::{Token, TokenWithSpan, Tokenizer, Whitespace},
};

const KEYWORDS: [&str; 18] = [
    "and", "between", "case", "distinct", "else", "end", "false", "from", "ilike", "in", "is", "like", "not",
    "null", "or", "then", "true", "when",
];

/// SQL with R's dotted names and its `^`.
#[derive(Debug)]
pub(crate) struct RowDialect;

impl Dialect for RowDialect {
    fn is_identifier_start(&self, character: char) -> bool {
        character.is_alphabetic() || character == '_'
    }

    fn is_identifier_part(&self, character: char) -> bool {
        character.is_alphanumeric() || "_.".contains(character)
    }

    fn get_next_precedence(&self, parser: &Parser<'_>) -> Option<Result<u8, ParserError>> {
        (parser.peek_token_ref().token == Token::Caret)
            .then(|| Ok(self.prec_value(Precedence::MulDivModOp) + 1))
    }
}

pub(crate) fn tokenize(text: &str) -> Result<Vec<TokenWithSpan>, ExpressionError> {
    let all = Tokenizer::new(&RowDialect, text).tokenize_with_location();
    let mut tokens: Vec<TokenWithSpan> = Vec::new();
    for mut next in all.map_err(|error| ExpressionError(error.to_string()))? {
        match &mut next.token {
            Token::Whitespace(Whitespace::Space | Whitespace::Tab | Whitespace::Newline) => continue,
            Token::Word(word) if !KEYWORDS.contains(&word.value.to_lowercase().as_str()) => {
                word.keyword = sqlparser::keywords::Keyword::NoKeyword;
            }
            Token::SingleQuotedString(text) => {
                let prefix = tokens.pop_if(|last| last.to_string().eq_ignore_ascii_case("date"));
                if prefix.is_some() && calendar::parse(text).is_none() {
                    return Err(ExpressionError(format!("'{text}' is not a date like '2024-03-31'")));
                }
            }
            Token::RParen => rewrite_cast(&mut tokens),
            Token::LParen if matches!(&tokens[..], [.., keyword, TokenWithSpan { token: Token::Word(_), .. }] if keyword.to_string().eq_ignore_ascii_case("as") && tokens.iter().any(|token| token.to_string().eq_ignore_ascii_case("cast"))) =>
            {
                return Err(ExpressionError(
                    "a type takes no size: write CAST(x AS REAL) or CAST(x AS TEXT), with `round` or `left`"
                        .to_owned(),
                ));
            }
            Token::DoubleColon => {
                return Err(ExpressionError("`::` is not supported: write CAST(x AS type)".to_owned()));
            }
            Token::Word(_)
            | Token::Number(..)
            | Token::Comma
            | Token::LParen
            | Token::Eq
            | Token::DoubleEq
            | Token::Neq
            | Token::Lt
            | Token::LtEq
            | Token::Gt
            | Token::GtEq
            | Token::Plus
            | Token::Minus
            | Token::Mul
            | Token::Div
            | Token::Mod
            | Token::Caret => {}
            other => {
                return Err(ExpressionError(format!(
                    "`{other}` is not supported: combine conditions with AND, OR and NOT, and put unusual column names in \
                     double quotes"
                )));
            }
        }
        tokens.push(next);
    }
    Ok(tokens)
}

/// Turns the `AS type` before a closing bracket into a further argument, so that neither word need be a keyword.
fn rewrite_cast(tokens: &mut Vec<TokenWithSpan>) {
    let is = |token: &TokenWithSpan, word: &str| token.to_string().eq_ignore_ascii_case(word);
    if matches!(&tokens[..], [.., first, second] if is(first, "double") && is(second, "precision")) {
        tokens.pop();
    }
    if let [.., keyword, TokenWithSpan { token: Token::Word(_), .. }] = &mut tokens[..]
        && is(keyword, "as")
    {
        keyword.token = Token::Comma;
    }
}
