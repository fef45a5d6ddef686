//! CEL expressions of configuration files, each over one variable.

use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use api_machinery::field::{Errors, Path};
use cel::types::{Schema, Type};
use cel::value::Value;
use cel::{Environment, PER_CALL_LIMIT, Program, Variables};
use serde_json::{Value as Json, json};

/// A variable and its declared type.
#[derive(Clone)]
pub struct Variable {
    name: &'static str,
    schema: Arc<Schema>,
}

/// A compiled expression.
pub struct Expression {
    pub source: String,
    program: Program,
    variable: Variable,
}

/// The OpenAPI schema of an object with these string fields and these others.
pub fn object_schema(strings: &[&str], mut others: Json) -> Json {
    for name in strings {
        others[*name] = json!({"type": "string"});
    }
    json!({"type": "object", "properties": others})
}

pub fn list_schema(items: Json) -> Json {
    json!({"type": "array", "items": items})
}

impl Variable {
    /// `claims`, a map of any values.
    pub fn claims() -> Variable {
        Variable { name: "claims", schema: Arc::new(Schema::of(Type::map(Type::String, Type::Dyn))) }
    }

    /// An object with a user's `uid`, `groups` and `extra`, the user name in the field `username`, and `others`.
    pub fn with_user(name: &'static str, type_name: &str, username: &str, mut others: Json) -> Variable {
        others["groups"] = list_schema(json!({"type": "string"}));
        others["extra"] = json!({"type": "object", "additionalProperties": others["groups"]});
        let schema = cel::schema::declare_named(&object_schema(&[username, "uid"], others), false, type_name);
        Variable { name, schema: schema.expect("the schema is an object's") }
    }

    /// Compiles an expression of any type, or adds an error.
    pub fn compile(&self, source: &str, path: &Path<'_>, errors: &mut Errors) -> Option<Expression> {
        match Environment::new().with(self.name, self.schema.clone()).compile(source) {
            Ok(program) => Some(Expression { source: source.to_owned(), program, variable: self.clone() }),
            Err(error) => {
                errors.invalid(path, source, format!("compilation failed: {error}"));
                None
            }
        }
    }

    /// Compiles a boolean expression, or adds an error.
    pub fn compile_condition(
        &self,
        source: &str,
        path: &Path<'_>,
        errors: &mut Errors,
    ) -> Option<Expression> {
        let expression = self.compile(source, path, errors)?;
        if *expression.program.result() != Type::Bool {
            errors.invalid(
                path,
                source,
                format!("must evaluate to bool but got {}", expression.program.result()),
            );
            return None;
        }
        Some(expression)
    }
}

impl Expression {
    /// Whether it reads this field of its variable.
    pub fn selects(&self, field: &str) -> bool {
        self.program.selects(self.variable.name, field)
    }

    pub fn evaluate<'a>(&'a self, input: &'a Json) -> Result<Value<'a>> {
        let Variable { name, schema } = &self.variable;
        let object_schema = if matches!(schema.ty, Type::Object(_)) { Some(&**schema) } else { None };
        let variables = Variables(vec![(*name, Value::from_json(input, object_schema))]);
        let result = self.program.evaluate(&variables, PER_CALL_LIMIT).result;
        result.map_err(|error| anyhow!("expression '{}' resulted in error: {error}", self.source))
    }

    pub fn is_true(&self, input: &Json) -> Result<bool> {
        match self.evaluate(input)? {
            Value::Bool(value) => Ok(value),
            _ => bail!("validation expression must return a boolean"),
        }
    }
}
