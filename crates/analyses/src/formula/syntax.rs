//! Parses the text of a formula into a tree, with R's operators and their precedence.

use std::fmt::{self, Display, Formatter};

/// The most characters in a formula.
const MAX_LENGTH: usize = 4_000;
/// The most levels of parentheses, calls and operators. A chain such as `a + b + c` is one level.
const MAX_DEPTH: usize = 32;

/// The binary operators, from the weakest to the strongest.
const OPERATORS: [&[&str]; 8] = [
    &["||", "|"],
    &["&"],
    &["==", "!=", "<=", ">=", "<", ">"],
    &["+", "-"],
    &["*", "/"],
    &["%in%"],
    &[":"],
    &["^"],
];
const COMPARISON: usize = 2;
const POWER: usize = 7;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Node {
    Number(f64),
    Boolean(bool),
    Text(String),
    Name(String),
    Dot,
    Group(Box<Node>),
    Prefix(&'static str, Box<Node>),
    /// At least one operator. All have the same precedence, and apply from left to right.
    Chain(Box<Node>, Vec<(&'static str, Node)>),
    /// A function, and its arguments with their names.
    Call(String, Vec<(Option<String>, Node)>),
}

impl Node {
    pub(super) fn call(function: &str, argument: Self) -> Self {
        Self::Call(function.to_owned(), vec![(None, argument)])
    }

    /// Returns the name of the function that the node calls, or an empty string.
    pub(super) fn function(&self) -> &str {
        if let Self::Call(function, _) = self { function } else { "" }
    }

    pub(super) fn children(&self) -> Vec<&Self> {
        match self {
            Self::Group(inner) | Self::Prefix(_, inner) => vec![inner],
            Self::Chain(first, rest) => {
                [&**first].into_iter().chain(rest.iter().map(|(_, node)| node)).collect()
            }
            Self::Call(_, arguments) => arguments.iter().map(|(_, node)| node).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns this node and all nodes in it, in the order of the text.
    pub(super) fn descendants(&self) -> Vec<&Self> {
        [self].into_iter().chain(self.children().into_iter().flat_map(Self::descendants)).collect()
    }

    /// Matches the arguments of a call to `parameters`, first by name and then by position.
    pub(super) fn arguments<const N: usize>(
        &self,
        parameters: [&str; N],
    ) -> Result<[Option<&Self>; N], String> {
        let mut matched = [None; N];
        let Self::Call(function, arguments) = self else { return Ok(matched) };
        let (named, unnamed): (Vec<_>, Vec<_>) = arguments.iter().partition(|(name, _)| name.is_some());
        for (name, value) in named.into_iter().chain(unnamed) {
            let fits = |&at: &usize| {
                matched[at].is_none() && name.as_ref().is_none_or(|name| name == parameters[at])
            };
            let at = (0..N).find(fits).ok_or_else(|| {
                format!(
                    "`{self}` has an unsupported argument: expected {function}({})",
                    parameters.join(", ")
                )
            })?;
            matched[at] = Some(value);
        }
        Ok(matched)
    }

    pub(super) fn only_argument(&self) -> Result<&Self, String> {
        self.arguments(["x"])?[0].ok_or_else(|| format!("`{self}` needs an argument"))
    }

    /// Returns the items of `c(...)`, or else the node itself.
    pub(super) fn items(&self) -> Vec<&Self> {
        if self.function() == "c" { self.children() } else { vec![self] }
    }

    pub(super) fn number(&self) -> Option<f64> {
        match self {
            Self::Number(number) => Some(*number),
            Self::Prefix("-", inner) => inner.number().map(|number| -number),
            _ => None,
        }
    }

    /// Returns a constant as it would appear in a table.
    pub(super) fn literal(&self) -> Option<String> {
        match self {
            Self::Text(text) => Some(text.clone()),
            Self::Boolean(value) => Some(value.to_string()),
            _ => self.number().map(|number| number.to_string()),
        }
    }

    /// Returns whether the node is a comparison or a logical operation.
    pub(super) fn is_logical(&self) -> bool {
        match self {
            Self::Prefix(operator, _) => *operator == "!",
            Self::Chain(_, rest) => {
                rest[0].0 == "%in%" || OPERATORS[..=COMPARISON].concat().contains(&rest[0].0)
            }
            _ => false,
        }
    }

    /// Removes enclosing parentheses and `I()`.
    pub(super) fn unwrapped(&self) -> &Self {
        match self {
            Self::Group(inner) => inner.unwrapped(),
            _ if self.function() == "I" => self.only_argument().map_or(self, Self::unwrapped),
            _ => self,
        }
    }
}

/// Writes text that parses to the same node, with R's spacing.
impl Display for Node {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let escape =
            |text: &str, quote: char| text.replace('\\', "\\\\").replace(quote, &format!("\\{quote}"));
        match self {
            Self::Number(number) if *number == 0.0 || (1e-6..1e15).contains(number) => write!(f, "{number}"),
            Self::Number(number) => write!(f, "{number:e}"),
            Self::Boolean(value) => f.write_str(if *value { "TRUE" } else { "FALSE" }),
            Self::Text(text) => write!(f, "\"{}\"", escape(text, '"')),
            Self::Name(name) if parse_variable(name).as_ref() == Ok(self) => f.write_str(name),
            Self::Name(name) => write!(f, "`{}`", escape(name, '`')),
            Self::Dot => f.write_str("."),
            Self::Group(inner) => write!(f, "({inner})"),
            Self::Prefix(operator, inner) => write!(f, "{operator}{inner}"),
            Self::Chain(first, rest) => {
                first.fmt(f)?;
                rest.iter().try_for_each(|(operator, node)| match *operator {
                    "^" | ":" | "/" => write!(f, "{operator}{node}"),
                    _ => write!(f, " {operator} {node}"),
                })
            }
            Self::Call(function, arguments) => {
                let show = |(name, value): &(Option<String>, Self)| {
                    name.as_ref().map_or_else(|| value.to_string(), |name| format!("{name} = {value}"))
                };
                write!(f, "{function}({})", arguments.iter().map(show).collect::<Vec<_>>().join(", "))
            }
        }
    }
}

/// Returns the left side, if there is one, and the right side.
pub(super) fn parse_formula(text: &str) -> Result<(Option<Node>, Node), String> {
    let mut parser = Parser::new(text)?;
    let left = if parser.rest.starts_with('~') { None } else { Some(parser.expression(0, 0)?) };
    parser.require("~")?;
    Ok((left, parser.finish()?))
}

/// Parses one variable, such as `log(bili)`.
pub(super) fn parse_variable(text: &str) -> Result<Node, String> {
    Parser::new(text)?.finish()
}

struct Parser<'a> {
    text: &'a str,
    /// The text that is not parsed yet. It never starts with white space.
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn new(text: &'a str) -> Result<Self, String> {
        match text.chars().count() {
            ..=MAX_LENGTH => Ok(Self { text, rest: text.trim_start() }),
            length => {
                Err(format!("has {length} characters, but the limit is {MAX_LENGTH}: use `.` or fewer terms"))
            }
        }
    }

    fn finish(mut self) -> Result<Node, String> {
        let node = self.expression(0, 0)?;
        if self.rest.is_empty() { Ok(node) } else { Err(self.expected("an operator such as `+`")) }
    }

    fn expected(&self, what: &str) -> String {
        let Some(found) = self.rest.chars().next() else { return format!("expected {what} at the end") };
        let position = 1 + self.text.chars().count() - self.rest.chars().count();
        format!(
            "expected {what} at character {position}, found `{}`. Names with spaces or symbols need backticks",
            found.escape_debug()
        )
    }

    fn take(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(bytes);
        self.rest = rest.trim_start();
        taken
    }

    fn accept(&mut self, symbol: &str) -> bool {
        self.rest.starts_with(symbol) && !self.take(symbol.len()).is_empty()
    }

    fn require(&mut self, symbol: &str) -> Result<(), String> {
        if self.accept(symbol) { Ok(()) } else { Err(self.expected(&format!("`{symbol}`"))) }
    }

    fn operator(&mut self, level: usize) -> Option<&'static str> {
        if level == POWER && self.accept("**") {
            return Some("^");
        }
        OPERATORS[level].iter().copied().find(|operator| self.accept(operator))
    }

    /// Parses operands that are joined by operators of the level `weakest` or above.
    fn expression(&mut self, weakest: usize, depth: usize) -> Result<Node, String> {
        if depth > MAX_DEPTH {
            return Err(format!("is nested more than {MAX_DEPTH} levels deep: simplify it"));
        }
        let mut node = self.operand(depth + 1)?;
        for level in (weakest..=POWER).rev() {
            let mut rest = Vec::new();
            while let Some(operator) = self.operator(level) {
                rest.push((operator, self.expression(POWER.min(level + 1), depth + 1)?));
            }
            if !rest.is_empty() {
                node = Node::Chain(Box::new(node), rest);
            }
        }
        Ok(node)
    }

    fn operand(&mut self, depth: usize) -> Result<Node, String> {
        for (operator, level) in [("-", POWER), ("+", POWER), ("!", COMPARISON)] {
            if self.accept(operator) {
                return Ok(Node::Prefix(operator, Box::new(self.expression(level, depth)?)));
            }
        }
        if self.accept("(") {
            let inner = self.expression(0, depth)?;
            return self.require(")").map(|()| Node::Group(Box::new(inner)));
        }
        match self.rest.as_bytes() {
            [b'`', ..] => return self.quoted('`').map(Node::Name),
            [quote @ (b'"' | b'\''), ..] => return self.quoted(char::from(*quote)).map(Node::Text),
            [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => return self.number(),
            _ => {}
        }
        match self.word() {
            "" => Err(self.expected("a term")),
            "." => Ok(Node::Dot),
            "TRUE" => Ok(Node::Boolean(true)),
            "FALSE" => Ok(Node::Boolean(false)),
            name if self.accept("(") => self.call(name, depth),
            name => Ok(Node::Name(name.to_owned())),
        }
    }

    fn word(&mut self) -> &'a str {
        let end = self.rest.find(|c: char| !c.is_alphanumeric() && c != '.' && c != '_');
        self.take(end.unwrap_or(self.rest.len()))
    }

    fn number(&mut self) -> Result<Node, String> {
        let continues =
            |pair: &&[u8]| matches!(pair, [_, b'0'..=b'9' | b'.' | b'e' | b'E'] | [b'e' | b'E', b'+' | b'-']);
        let length = 1 + self.rest.as_bytes().windows(2).take_while(continues).count();
        let number = self.rest[..length].parse().ok().filter(|number: &f64| number.is_finite());
        let number = number.ok_or_else(|| self.expected("a finite number"))?;
        self.take(length);
        Ok(Node::Number(number))
    }

    fn quoted(&mut self, quote: char) -> Result<String, String> {
        let (mut text, mut characters) = (String::new(), self.rest[1..].chars());
        while let Some(character) = characters.next() {
            if character == quote {
                self.rest = characters.as_str().trim_start();
                return Ok(text);
            }
            text.extend(if character == '\\' { characters.next() } else { Some(character) });
        }
        Err(format!("expected a closing {quote} at the end"))
    }

    fn call(&mut self, function: &str, depth: usize) -> Result<Node, String> {
        let mut arguments = Vec::new();
        while !self.accept(")") {
            if !arguments.is_empty() && !self.accept(",") {
                return Err(self.expected("`,` or `)`"));
            }
            let (start, word) = (self.rest, self.word());
            let name = (!self.rest.starts_with("==") && self.accept("=")).then(|| word.to_owned());
            if name.is_none() {
                self.rest = start;
            }
            arguments.push((name, self.expression(0, depth)?));
        }
        Ok(Node::Call(function.to_owned(), arguments))
    }
}
