//! Parses an expression by recursive descent, and resolves its names on the way.

use super::tokens::{self, is_name, next_token, sized_integer};
use super::{Expression, ExpressionError, Notes, Operator, enumerations, invalid, rust};
use crate::architecture::Architecture;
use crate::types::{Namespace, Style, Type};
use crate::value::Value;

/// The maximum number of tokens in an expression, which also limits its depth.
const TOKENS_MAX: usize = 256;
/// The binary operators, from the lowest precedence to the highest.
const LEVELS: [&str; 10] = ["||", "&&", "|", "^", "&", "== !=", "< <= > >=", "<< >>", "+ -", "* / %"];
const TYPE_WORDS: [&str; 10] =
    ["void", "bool", "char", "short", "int", "long", "float", "double", "signed", "unsigned"];

type Result<T = Expression> = std::result::Result<T, ExpressionError>;

/// The names that an expression can use.
pub(crate) trait Names {
    fn architecture(&self) -> Architecture;
    fn value(&self, name: &str) -> Result;
    /// Returns whether an expression with these names follows the rules of Rust.
    fn is_rust(&self, used: &[&str]) -> bool;
    /// Returns whether the code is neither C++ nor Rust.
    fn is_c(&self) -> bool;
    fn find_type(&self, namespace: Namespace, name: &str) -> Option<Type>;
    fn notes(&self) -> &Notes;
}

struct Parser<'a> {
    rest: &'a str,
    names: &'a dyn Names,
    /// The size of a pointer.
    word: u64,
    is_rust: bool,
    /// Whether to take the [doubtful enumerations](enumerations) for signed.
    are_enums_signed: bool,
    /// The styles of the operands that have been made signed for that reason.
    doubtful: Vec<Style>,
}

pub(crate) fn parse(text: &str, names: &dyn Names) -> Result {
    let mut parser = Parser::new(text, names)?;
    let mut rest = text;
    let all = Vec::from_iter([""].into_iter().chain(std::iter::from_fn(|| next_token(&mut rest))));
    let used = all.array_windows().filter(|[before, token]| is_name(token) && !matches!(*before, "." | "->"));
    parser.is_rust = names.is_rust(&Vec::from_iter(used.map(|[_, name]| *name)));
    let expression = rust::with_default_type(parser.binary(0)?);
    parser.expect("")?;
    let doubtful = std::mem::take(&mut parser.doubtful);
    if doubtful.is_empty() {
        return Ok(expression);
    }
    let unsigned = Parser { rest: text, are_enums_signed: false, ..parser }.binary(0);
    Ok(enumerations::join(text, &doubtful, expression, unsigned, names.notes()))
}

/// Parses the name of a type, such as `const char *`.
pub(crate) fn parse_type(text: &str, names: &dyn Names) -> Option<Type> {
    Parser::new(text, names).ok()?.type_name().ok()?
}

impl<'a> Parser<'a> {
    fn new(text: &'a str, names: &'a dyn Names) -> Result<Parser<'a>> {
        let mut rest = text;
        // The fields of `pair.0.1` look like one number.
        let parts = |token: &str| {
            if token.starts_with(|c: char| c.is_ascii_digit()) { token.split('.').count() } else { 1 }
        };
        if std::iter::from_fn(|| next_token(&mut rest)).map(parts).sum::<usize>() > TOKENS_MAX {
            return invalid(format!("an expression can have at most {TOKENS_MAX} tokens"));
        }
        Ok(Parser {
            rest: text,
            names,
            word: names.architecture().word_bytes(),
            is_rust: false,
            are_enums_signed: true,
            doubtful: vec![],
        })
    }

    /// Returns the next token, which is empty at the end.
    fn peek(&self) -> &'a str {
        next_token(&mut { self.rest }).unwrap_or_default()
    }

    fn next(&mut self) -> &'a str {
        next_token(&mut self.rest).unwrap_or_default()
    }

    fn accept(&mut self, token: &str) -> bool {
        self.peek() == token && self.next() == token
    }

    fn expect(&mut self, token: &str) -> Result<()> {
        match token {
            _ if self.accept(token) => Ok(()),
            "" => self.unexpected("an operator"),
            _ => self.unexpected(&format!("`{token}`")),
        }
    }

    fn unexpected<T>(&self, expected: &str) -> Result<T> {
        invalid(match self.peek() {
            "" => format!("expected {expected} at the end"),
            "=" | "++" | "--" => "an expression cannot change the guest; to compare values, use ==".into(),
            "as" => "write a cast as in C, such as (u64)x".into(),
            token => format!("expected {expected} before `{token}`"),
        })
    }

    fn name(&mut self) -> Result<&'a str> {
        if is_name(self.peek()) { Ok(self.next()) } else { self.unexpected("a name") }
    }

    fn binary(&mut self, lowest: usize) -> Result {
        let mut left = self.unary()?;
        let levels: &[&str] = if self.is_rust { &rust::LEVELS } else { &LEVELS };
        while let Some(level) =
            (lowest..levels.len()).find(|level| levels[*level].split(' ').any(|one| one == self.peek()))
        {
            let operator = self.next();
            let mut right = self.binary(level + 1)?;
            // A pointer to Thumb code has its lowest bit set, but the address of a symbol has not.
            if self.names.architecture() == Architecture::Arm
                && matches!(operator, "==" | "!=")
                && left.ty.is_code()
                && right.ty.is_code()
            {
                left = left.binary("|", int(1), self.word)?;
                right = right.binary("|", int(1), self.word)?;
            }
            left = match operator {
                "&&" | "||" => left.truth(self.word)?.binary(operator, right.truth(self.word)?, self.word)?,
                _ if self.is_rust => rust::binary(left.operand(), operator, right.operand(), self.word)?,
                _ => self.promoted(left).binary(operator, self.promoted(right), self.word)?,
            };
        }
        Ok(left)
    }

    fn promoted(&mut self, operand: Expression) -> Expression {
        let Some(style) = enumerations::doubtful_style(&operand).filter(|_| self.are_enums_signed) else {
            return operand;
        };
        self.doubtful.push(style.clone());
        enumerations::to_signed(operand)
    }

    fn unary(&mut self) -> Result {
        if let Some(ty) = self.type_in_parentheses()? {
            return rust::with_default_type(self.unary()?).cast(ty, self.word);
        }
        if self.accept("sizeof") {
            let ty = self.type_in_parentheses()?.map_or_else(|| self.operand_type(), Ok)?;
            let Some(bytes) = ty.bytes().filter(|bytes| *bytes > 0) else {
                return invalid(format!("{} has no known size", ty.noun()));
            };
            return Ok(Expression::constant(
                Type::integer(self.word, false, Style::Decimal),
                Value::of_integer(bytes),
            ));
        }
        if !matches!(self.peek(), "*" | "&" | "-" | "~" | "!") {
            return self.postfix();
        }
        let operator = self.next();
        let operand = self.unary()?;
        match operator {
            // Scripts may follow a C++ reference as if it were a pointer.
            "*" if matches!(operand.operator, Operator::Referent)
                && !matches!(operand.ty, Type::Pointer { .. } | Type::Array { .. }) =>
            {
                Ok(operand)
            }
            "*" => operand.dereference(self.word),
            "&" => Ok(operand.address(self.word)),
            "-" => match operand.operand() {
                operand if self.is_rust && rust::is_negatable(&operand) => Ok(rust::negate(operand)),
                operand => self.promoted(operand).binary("*", int(-1), self.word),
            },
            "~" => self.promoted(operand).binary("^", int(-1), self.word),
            _ => match operand.operand() {
                operand if self.is_rust && rust::has_bits(&operand) => {
                    Ok(Expression::new(operand.ty.clone(), Operator::Complement, [operand]))
                }
                operand => operand.scalar(self.word)?.binary("==", int(0), self.word),
            },
        }
    }

    /// Parses the operand of `sizeof`. Truth values and constants have the types that they have in C.
    fn operand_type(&mut self) -> Result<Type> {
        let operand = self.unary()?;
        match operand.operator {
            Operator::Compare(_) | Operator::Logical { .. } | Operator::Known(_) if !self.names.is_c() => {
                invalid("outside C, sizeof needs a type or a variable")
            }
            _ => Ok(operand.ty),
        }
    }

    fn postfix(&mut self) -> Result {
        let mut value = self.primary()?;
        loop {
            if self.accept(".") || self.accept("->") {
                value = self.member(value)?;
            } else if self.accept("[") {
                value = value.element(self.binary(0)?, self.is_rust, self.word)?;
                self.expect("]")?;
            } else {
                return Ok(value);
            }
        }
    }

    /// Parses the name of a field, the number of a tuple's field, or the `len()` of a slice or an array.
    fn member(&mut self, owner: Expression) -> Result {
        // The tokens would take the fields of `pair.0.1` for one number.
        let rest = self.rest.trim_start();
        let (number, rest) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len()));
        if !number.is_empty() {
            self.rest = rest;
            return owner.field(&format!("__{number}"), self.word);
        }
        let name = self.name()?;
        if !self.accept("(") {
            return owner.field(name, self.word);
        }
        let owner = owner.target();
        match (name, self.accept(")"), &owner.ty) {
            ("len", true, ty) if ty.is_slice() => owner.field("length", self.word),
            ("len", true, Type::Array { count, .. }) if self.is_rust => Ok(Expression::constant(
                Type::integer(self.word, false, Style::Decimal),
                Value::of_integer(*count),
            )),
            _ => invalid(format!(
                "cannot call {name}; the only method is the len() of a slice or an array in Rust"
            )),
        }
    }

    fn primary(&mut self) -> Result {
        match self.peek().bytes().next() {
            Some(b'0'..=b'9') if self.is_rust => rust::number(self.next(), self.word),
            Some(b'0'..=b'9') => tokens::number(self.next(), self.word),
            Some(b'"' | b'\'') => {
                let mut literal = tokens::quoted(self.next())?;
                if literal.ty.is_char() && !self.is_rust {
                    literal.ty = self.char_type();
                }
                Ok(literal)
            }
            _ if self.accept("(") => {
                let inner = self.binary(0)?;
                self.expect(")").map(|()| inner)
            }
            _ if !is_name(self.peek()) => self.unexpected("a value"),
            _ => match self.next() {
                name if self.accept("(") => {
                    let result = self.call(name)?;
                    self.expect(")").map(|()| result)
                }
                name @ ("false" | "true") if self.is_rust => {
                    Ok(int((name == "true").into()).convert(Type::integer(1, false, Style::Bool)))
                }
                name @ ("NULL" | "nullptr" | "false" | "true") => Ok(int((name == "true").into())),
                name => self.names.value(name),
            },
        }
    }

    /// Parses the arguments of a built-in function.
    fn call(&mut self, name: &str) -> Result {
        match name {
            "str" => {
                let start = self.binary(0)?;
                start.text(self.accept(",").then(|| self.binary(0)).transpose()?, self.word)
            }
            "strcontains" => {
                let whole = self.binary(0)?.text(None, self.word)?;
                self.expect(",")?;
                Ok(Expression::new(
                    Type::INT,
                    Operator::Contains,
                    [whole, self.binary(0)?.text(None, self.word)?],
                ))
            }
            "hex" => {
                let number = self.binary(0)?.scalar(self.word)?;
                let ty = Type::integer(number.ty.bytes().unwrap_or(self.word), false, Style::Hex);
                number.cast(ty, self.word)
            }
            _ => invalid(format!(
                "cannot call {name}; the functions are str, strcontains and hex, and == compares strings"
            )),
        }
    }

    fn type_in_parentheses(&mut self) -> Result<Option<Type>> {
        let start = self.rest;
        // A variable hides a type of the same name.
        if self.accept("(")
            && let first = self.peek()
            && let Some(ty) = self.type_name()?
            && (TYPE_WORDS.contains(&first) || self.names.value(first).is_err())
        {
            return self.expect(")").map(|()| Some(ty));
        }
        self.rest = start;
        Ok(None)
    }

    fn type_name(&mut self) -> Result<Option<Type>> {
        self.skip_qualifiers();
        let ty = match self.peek() {
            keyword @ ("struct" | "union" | "enum") => {
                self.next();
                let name = self.name()?;
                let missing = || {
                    ExpressionError::Invalid(format!("the guest's debug information has no {keyword} {name}"))
                };
                Some(self.names.find_type(Namespace::Tag, name).ok_or_else(missing)?)
            }
            word if TYPE_WORDS.contains(&word) => Some(self.basic_type()),
            name if is_name(name) => {
                self.next();
                let find = |namespace| self.names.find_type(namespace, name);
                sized_integer(name)
                    .or_else(|| find(Namespace::Typedef))
                    .or_else(|| if self.names.is_c() { None } else { find(Namespace::Tag) })
            }
            _ => None,
        };
        let Some(mut ty) = ty else { return Ok(None) };
        self.skip_qualifiers();
        while self.accept("*") {
            ty = ty.pointer(self.word);
            self.skip_qualifiers();
        }
        Ok(Some(ty))
    }

    fn char_type(&self) -> Type {
        Type::integer(
            1,
            matches!(self.names.architecture(), Architecture::X86 | Architecture::X86_64),
            Style::Char,
        )
    }

    fn skip_qualifiers(&mut self) {
        while self.accept("const") || self.accept("volatile") {}
    }

    fn basic_type(&mut self) -> Type {
        let words =
            Vec::from_iter(std::iter::from_fn(|| TYPE_WORDS.contains(&self.peek()).then(|| self.next())));
        let integer = |bytes| Type::integer(bytes, !words.contains(&"unsigned"), Style::Decimal);
        match words[..] {
            ["void"] => Type::Void,
            ["bool"] => Type::integer(1, false, Style::Bool),
            ["char"] => self.char_type(),
            ["float"] => Type::float(4),
            ["double"] => Type::float(8),
            _ if words.contains(&"double") => Type::Unknown,
            _ if words.contains(&"char") => integer(1),
            _ if words.contains(&"short") => integer(2),
            _ => integer([4, self.word, 8][words.iter().filter(|word| **word == "long").count().min(2)]),
        }
    }
}

fn int(value: i32) -> Expression {
    Expression::constant(Type::INT, Value::of_integer(value))
}
