//! Parser for GRUB's configuration, a shell script, as far as `grub-mkconfig` uses the language.
//!
//! [`parse`] returns a syntax tree, which [`super::menu`] runs. Loops and functions are parsed and
//! dropped: `grub-mkconfig` puts nothing into them that chooses a kernel.

use std::collections::BTreeMap;

/// Maximum size of `grub.cfg`.
pub(crate) const CONFIG_BYTES_MAX: u64 = 256 << 10;
/// Maximum number of tokens of a script: a syntax tree takes many times the memory of its text.
const TOKENS_MAX: usize = 1 << 16;
/// Maximum size of an environment block. GRUB writes 1024 bytes.
pub(crate) const ENVIRONMENT_BYTES_MAX: u64 = 64 << 10;
/// Deepest nesting of blocks.
const DEPTH_MAX: u32 = 16;
/// Limits on the number of variables, the length of a value, and the total size of names and
/// values.
const VARIABLES_MAX: usize = 1024;
const VALUE_BYTES_MAX: usize = 4096;
const VARIABLES_BYTES_MAX: usize = 64 << 10;

/// GRUB's variables. Assignments that exceed a limit are ignored.
#[derive(Debug, Clone, Default)]
pub(crate) struct Variables {
    values: BTreeMap<String, String>,
    bytes: usize,
}

impl Variables {
    /// Parses an environment block: lines of `name=value`, and comments that begin with `#`.
    pub(crate) fn from_environment(block: &[u8]) -> Self {
        let text = String::from_utf8_lossy(block);
        let mut variables = Self::default();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            if let Some((name, value)) = line.split_once('=') {
                // GRUB escapes a backslash with another one.
                variables.set(name, value.replace("\\\\", "\\"));
            }
        }
        variables
    }

    pub(crate) fn get(&self, name: &str) -> &str {
        self.values.get(name).map_or("", String::as_str)
    }

    pub(crate) fn set(&mut self, name: &str, value: impl Into<String>) {
        let value = value.into();
        let old = self.values.get(name).map_or(0, |old| name.len() + old.len());
        let bytes = self.bytes - old + name.len() + value.len();
        if value.len() <= VALUE_BYTES_MAX
            && bytes <= VARIABLES_BYTES_MAX
            && (self.values.len() < VARIABLES_MAX || self.values.contains_key(name))
        {
            self.bytes = bytes;
            self.values.insert(name.to_owned(), value);
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.values.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Replaces `$name` and `${name}` by the variables' values; a variable that is not set is
    /// empty. The result is bounded.
    pub(crate) fn expand(&self, text: &str) -> String {
        let mut result = String::new();
        let mut rest = text;
        while let Some(at) = rest.find('$').filter(|_| result.len() <= VALUE_BYTES_MAX) {
            result.push_str(&rest[..at]);
            match variable(&rest[at..]) {
                Some((name, length)) => {
                    result.push_str(self.get(name));
                    rest = &rest[at + length..];
                }
                None => {
                    result.push('$');
                    rest = &rest[at + 1..];
                }
            }
        }
        result.push_str(rest);
        result
    }
}

/// The name of the variable at the start of `text`, which begins with `$`, and the length of the
/// expression in bytes.
fn variable(text: &str) -> Option<(&str, usize)> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let after = text.strip_prefix('$')?;
    if let Some(braced) = after.strip_prefix('{') {
        let (name, _) = braced.split_once('}')?;
        return name.chars().all(is_name).then_some((name, name.len() + 3));
    }
    if after.starts_with('?') {
        return Some((&after[..1], 2));
    }
    let length = after.find(|c| !is_name(c)).unwrap_or(after.len());
    (length > 0).then_some((&after[..length], length + 1))
}

/// A word of a command, such as `a${b}'c'`.
pub(crate) type Word = Vec<Piece>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Piece {
    Text(String),
    /// A variable; without quotes, its value is split at white space.
    Variable {
        name: String,
        quoted: bool,
    },
}

/// A statement.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Node {
    Command(Vec<Word>),
    /// Pairs of condition and body, then the body of `else`.
    If(Vec<(Vec<Node>, Vec<Node>)>, Vec<Node>),
    /// `menuentry` or `submenu`: its arguments and its block.
    Menu {
        submenu: bool,
        arguments: Vec<Word>,
        body: Vec<Node>,
    },
}

/// Why a script cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}")]
pub(crate) struct SyntaxError {
    line: usize,
    what: &'static str,
}

const UNEXPECTED_END: &str = "unexpected end of block";

#[derive(Debug)]
enum Token {
    Word(Word, usize),
    /// The end of a statement: a line feed or a semicolon.
    End,
}

/// Parses a script.
pub(crate) fn parse(text: &str) -> Result<Vec<Node>, SyntaxError> {
    let tokens = Lexer { text: text.chars().peekable(), line: 1 }.tokens()?;
    let mut parser = Parser { tokens: tokens.into_iter().peekable(), line: 1 };
    let nodes = parser.block(&[], 0)?;
    if parser.tokens.next().is_some() {
        return Err(parser.error(UNEXPECTED_END));
    }
    Ok(nodes)
}

struct Lexer<'a> {
    text: std::iter::Peekable<std::str::Chars<'a>>,
    line: usize,
}

impl Lexer<'_> {
    fn tokens(mut self) -> Result<Vec<Token>, SyntaxError> {
        let mut tokens = Vec::new();
        while let Some(next) = self.text.peek().copied() {
            if tokens.len() == TOKENS_MAX {
                return Err(self.error("the script is too long"));
            }
            match next {
                '\n' | ';' => {
                    self.advance();
                    tokens.push(Token::End);
                }
                '#' => while self.text.next_if(|c| *c != '\n').is_some() {},
                c if c.is_whitespace() => drop(self.advance()),
                _ => {
                    let line = self.line;
                    let word = self.word()?;
                    if !word.is_empty() {
                        tokens.push(Token::Word(word, line));
                    }
                }
            }
        }
        Ok(tokens)
    }

    fn advance(&mut self) -> Option<char> {
        let next = self.text.next()?;
        self.line += usize::from(next == '\n');
        Some(next)
    }

    fn error(&self, what: &'static str) -> SyntaxError {
        SyntaxError { line: self.line, what }
    }

    /// A word; empty when it consists only of an escaped line feed.
    fn word(&mut self) -> Result<Word, SyntaxError> {
        let mut word = Word::new();
        while let Some(next) = self.text.peek().copied() {
            match next {
                c if c.is_whitespace() || c == ';' => break,
                '\\' => {
                    self.advance();
                    // A backslash before a line feed joins two lines.
                    match self.advance() {
                        Some('\n') | None => {}
                        Some(c) => push(&mut word, c),
                    }
                }
                '\'' => {
                    self.advance();
                    word.push(Piece::Text(String::new()));
                    loop {
                        match self.advance() {
                            Some('\'') => break,
                            Some(c) => push(&mut word, c),
                            None => return Err(self.error("a quote is not closed")),
                        }
                    }
                }
                '"' => {
                    self.advance();
                    self.double_quoted(&mut word)?;
                }
                '$' => self.variable(&mut word, false)?,
                c => {
                    self.advance();
                    push(&mut word, c);
                }
            }
        }
        Ok(word)
    }

    fn double_quoted(&mut self, word: &mut Word) -> Result<(), SyntaxError> {
        word.push(Piece::Text(String::new()));
        loop {
            match self.text.peek().copied() {
                Some('"') => {
                    self.advance();
                    return Ok(());
                }
                Some('$') => self.variable(word, true)?,
                Some('\\') => {
                    self.advance();
                    match self.advance() {
                        Some('\n') => {}
                        Some(c @ ('"' | '\\' | '$')) => push(word, c),
                        Some(c) => {
                            push(word, '\\');
                            push(word, c);
                        }
                        None => return Err(self.error("a quote is not closed")),
                    }
                }
                Some(c) => {
                    self.advance();
                    push(word, c);
                }
                None => return Err(self.error("a quote is not closed")),
            }
        }
    }

    fn variable(&mut self, word: &mut Word, quoted: bool) -> Result<(), SyntaxError> {
        self.advance();
        let mut name = String::new();
        if self.text.next_if_eq(&'{').is_some() {
            loop {
                match self.advance() {
                    Some('}') => break,
                    Some(c) if c != '\n' => name.push(c),
                    _ => return Err(self.error("`${` is not closed")),
                }
            }
        } else if let Some(c) = self.text.next_if(|c| *c == '?' || *c == '@' || *c == '*') {
            name.push(c);
        } else {
            while let Some(c) = self.text.next_if(|c| c.is_ascii_alphanumeric() || *c == '_') {
                name.push(c);
            }
        }
        if name.is_empty() {
            push(word, '$');
        } else {
            word.push(Piece::Variable { name, quoted });
        }
        Ok(())
    }
}

fn push(word: &mut Word, c: char) {
    match word.last_mut() {
        Some(Piece::Text(text)) => text.push(c),
        _ => word.push(Piece::Text(c.into())),
    }
}

struct Parser {
    tokens: std::iter::Peekable<std::vec::IntoIter<Token>>,
    line: usize,
}

impl Parser {
    fn error(&self, what: &'static str) -> SyntaxError {
        SyntaxError { line: self.line, what }
    }

    /// Statements up to one that begins with one of the words in `ends`, which is not consumed.
    fn block(&mut self, ends: &[&str], depth: u32) -> Result<Vec<Node>, SyntaxError> {
        if depth > DEPTH_MAX {
            return Err(self.error("blocks are nested too deeply"));
        }
        let mut nodes = Vec::new();
        loop {
            while matches!(self.tokens.peek(), Some(Token::End)) {
                self.tokens.next();
            }
            let Some(Token::Word(first, line)) = self.tokens.peek() else {
                return if ends.is_empty() {
                    Ok(nodes)
                } else {
                    Err(self.error("a block is not closed"))
                };
            };
            self.line = *line;
            let word = plain(first).unwrap_or_default().to_owned();
            if ends.contains(&word.as_str()) {
                return Ok(nodes);
            }
            match word.as_str() {
                "if" => nodes.push(self.conditional(depth)?),
                "menuentry" | "submenu" => {
                    self.tokens.next();
                    let arguments = self.words_to("{")?;
                    let body = self.block(&["}"], depth + 1)?;
                    self.tokens.next();
                    nodes.push(Node::Menu { submenu: word == "submenu", arguments, body });
                }
                "function" => {
                    self.words_to("{")?;
                    self.block(&["}"], depth + 1)?;
                    self.tokens.next();
                }
                "for" | "while" | "until" => {
                    self.tokens.next();
                    self.block(&["do"], depth + 1)?;
                    self.tokens.next();
                    self.block(&["done"], depth + 1)?;
                    self.tokens.next();
                }
                "{" => {
                    self.tokens.next();
                    nodes.extend(self.block(&["}"], depth + 1)?);
                    self.tokens.next();
                }
                "then" | "elif" | "else" | "fi" | "do" | "done" | "}" => {
                    return Err(self.error(UNEXPECTED_END));
                }
                _ => nodes.push(Node::Command(self.words())),
            }
        }
    }

    fn conditional(&mut self, depth: u32) -> Result<Node, SyntaxError> {
        let mut branches = Vec::new();
        loop {
            // `if` or `elif`.
            self.tokens.next();
            let condition = self.block(&["then"], depth + 1)?;
            self.tokens.next();
            let body = self.block(&["elif", "else", "fi"], depth + 1)?;
            branches.push((condition, body));
            match self.tokens.peek() {
                Some(Token::Word(word, _)) if plain(word) == Some("elif") => {}
                Some(Token::Word(word, _)) if plain(word) == Some("else") => {
                    self.tokens.next();
                    let otherwise = self.block(&["fi"], depth + 1)?;
                    self.tokens.next();
                    return Ok(Node::If(branches, otherwise));
                }
                _ => {
                    self.tokens.next();
                    return Ok(Node::If(branches, Vec::new()));
                }
            }
        }
    }

    /// The words of a command.
    fn words(&mut self) -> Vec<Word> {
        let mut words = Vec::new();
        while let Some(Token::Word(word, _)) =
            self.tokens.next_if(|token| matches!(token, Token::Word(..)))
        {
            words.push(word);
        }
        words
    }

    fn words_to(&mut self, end: &str) -> Result<Vec<Word>, SyntaxError> {
        let mut words = Vec::new();
        loop {
            match self.tokens.next() {
                Some(Token::Word(word, _)) if plain(&word) == Some(end) => return Ok(words),
                Some(Token::Word(word, _)) => words.push(word),
                // The brace after `function name` may be on the next line.
                Some(Token::End) if !words.is_empty() => {}
                _ => return Err(self.error("`{` is missing")),
            }
        }
    }
}

/// The text of a word without variables.
fn plain(word: &Word) -> Option<&str> {
    match word.as_slice() {
        [Piece::Text(text)] => Some(text),
        _ => None,
    }
}
