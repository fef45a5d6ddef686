//! CEL device selectors: their environment and cost limit.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use api_machinery::field::{Errors, Path};
use cel::types::{Field, Object, Schema, Type};
use cel::{Environment, PER_CALL_LIMIT};
use small_code::CollectBTree;

use super::shared::{MAX_ATTRIBUTES_AND_CAPACITIES, MAX_SELECTORS, validate_items};
use crate::at::At;

const MAX_EXPRESSION_BYTES: usize = 10 << 10;

/// The variable `device`.
static ENVIRONMENT: LazyLock<Environment> = LazyLock::new(|| {
    let fields = [
        ("driver", sized(Type::String, 63)),
        ("attributes", map_of(map_of(sized(Type::Dyn, 64)))),
        ("capacity", map_of(map_of(Schema::of(Type::Opaque("kubernetes.Quantity"))))),
        ("allowMultipleAllocations", Schema::of(Type::Bool)),
    ];
    let fields: BTreeMap<String, Field> = fields
        .into_iter()
        .map(|(name, schema)| (name.to_owned(), Field { json: name.to_owned(), schema: Arc::new(schema) }))
        .collect_btree();

    let device = Object { name: "kubernetes.DRADevice".to_owned(), fields };
    Environment::new().with_type("device", Type::Object(Arc::new(device)))
});

fn sized(ty: Type, max_elements: u64) -> Schema {
    Schema { max_elements, ..Schema::of(ty) }
}

fn map_of(values: Schema) -> Schema {
    let ty = Type::map(Type::String, values.ty.clone());
    Schema {
        max_elements: MAX_ATTRIBUTES_AND_CAPACITIES as u64,
        inner: Some(Arc::new(values)),
        ..Schema::of(ty)
    }
}

/// A device must match all selectors.
pub(super) fn validate_selectors(list: &At, errors: &mut Errors) {
    validate_items(list, MAX_SELECTORS, errors, |selector, errors| {
        let cel = selector.get("cel");
        if cel.is_set() {
            validate_expression(&cel.get("expression"), errors);
        } else {
            cel.required(errors, "");
        }
    });
}

/// Follows upstream's `validateCELSelector`.
fn validate_expression(at: &At, errors: &mut Errors) {
    if at.text().len() > MAX_EXPRESSION_BYTES {
        return at.too_long(errors, MAX_EXPRESSION_BYTES);
    }

    match ENVIRONMENT.compile(at.text()) {
        Err(error) => at.invalid_text(errors, format!("compilation failed: {error}")),
        Ok(program) if !matches!(program.result(), Type::Bool | Type::Dyn) => {
            at.invalid_text(
                errors,
                format!("must evaluate to bool or the unknown type, not {}", program.result()),
            );
        }
        Ok(program) if program.estimated_cost().max > PER_CALL_LIMIT => {
            at.forbidden(errors, "too complex, exceeds cost limit");
        }
        // Stored data: a template may have a pattern that Go refuses.
        Ok(_) if at.is_in_derived_object() => {}
        Ok(program) => program.check_instantiation(&Path::new(&at.path()), errors),
    }
}
