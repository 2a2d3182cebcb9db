//! The parser's errors, in the words of cel-go.

use cel::{ParseError, ParseErrors};

use crate::error::MAX_REPORTED_ISSUES;
use crate::{CompileError, Issue};

pub(super) fn too_deep() -> CompileError {
    CompileError::unlocated("max recursion depth exceeded")
}

pub(super) fn syntax_error(source: &str, ParseErrors { errors }: &ParseErrors) -> CompileError {
    if errors.iter().any(|error| error.msg.contains("Recursion limit")) {
        return too_deep();
    }
    // After a syntax error, the parser also complains about the parts of its tree that are missing.
    let is_consequence =
        |error: &&ParseError| ["No `", "Incomplete ", "unsupported ident"].iter().any(|start| error.msg.starts_with(start));
    let mut causes: Vec<&ParseError> = errors.iter().filter(|error| !is_consequence(error)).collect();
    if causes.is_empty() {
        causes = errors.iter().collect();
    }
    // Every character can be an error, so only those that will be shown are located.
    let issue = |(number, error)| if number < MAX_REPORTED_ISSUES { reword(source, error) } else { Issue::new(0, "") };
    CompileError::from_issues(source, causes.into_iter().enumerate().map(issue).collect())
}

fn reword(source: &str, error: &ParseError) -> Issue {
    let (line, column) = (error.pos.0.max(1).unsigned_abs() - 1, error.pos.1.max(1).unsigned_abs() - 1);
    let line_start: usize = source.split_inclusive('\n').take(line).map(str::len).sum();
    let offset = source[line_start..].char_indices().nth(column).map_or(source.len(), |(offset, _)| line_start + offset);
    let message = match error.msg.as_str() {
        message if message.starts_with("invalid string literal") => "invalid unicode code point".to_owned(),
        message if message.starts_with("invalid bytes literal") => "unable to unescape string".to_owned(),
        message @ "unsupported syntax: '`'" => return Issue::new(offset + source[offset..].find('`').unwrap_or(0), message),
        message if let Some(input) = message.strip_prefix("Syntax error: no viable alternative at input '.") => match input {
            "true'" | "false'" | "null'" => format!("Syntax error: mismatched input '{input} expecting IDENTIFIER"),
            _ => message.replace('\n', "\\n"),
        },
        // After a complete operand, this parser lists the operators that could follow. Go's names only the token that would close it.
        message => match message.rsplit_once(" expecting ") {
            Some((start, expected)) if start.starts_with("Syntax error: mismatched") && expected.contains("'=='") => {
                format!("{start} expecting {}", closing_token(source, offset))
            }
            _ => message.to_owned(),
        },
    };
    Issue::new(offset, message)
}

/// The token that ends the innermost bracket, conditional or map key that is open at `offset`.
fn closing_token(source: &str, offset: usize) -> String {
    let (mut open, mut previous, mut characters) = (Vec::new(), ' ', source[..offset].chars());
    while let Some(character) = characters.next() {
        match character {
            '"' | '\'' => {
                while let Some(inner) = characters.next().filter(|inner| *inner != character) {
                    if inner == '\\' {
                        characters.next();
                    }
                }
            }
            '(' => open.push(')'),
            '[' => open.push(']'),
            '{' => open.extend(['}', ':']),
            ',' if open.last() == Some(&'}') => open.push(':'),
            '?' if !".[{,".contains(previous) => open.push(':'),
            ')' | ']' | '}' | ':' => {
                open.pop_if(|closing| character == '}' && *closing == ':');
                open.pop_if(|closing| *closing == character);
            }
            _ => {}
        }
        previous = if character.is_whitespace() { previous } else { character };
    }
    // If that very token is unexpected, the parser has left the brackets after an earlier error.
    open.last()
        .filter(|closing| !source[offset..].starts_with(**closing))
        .map_or_else(|| "<EOF>".to_owned(), |closing| format!("'{closing}'"))
}
