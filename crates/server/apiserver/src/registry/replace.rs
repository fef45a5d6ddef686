//! PUT: replaces an object, or the part of it that a subresource shows.

use api_machinery::empty_fields::EmptyFields;
use api_machinery::meta;
use api_machinery::outline::{Outline, Section};
use api_machinery::status::{ApiError, Reason};
use api_machinery::structural::FieldValidation;
use bytes::Bytes;
use serde_json::Value;

use super::context::{MAX_ATTEMPTS, Registry};
use super::create::DesiredObject;
use super::field_manager::FieldManager;
use super::reply::Reply;
use super::update::{Edit, Update, create_instead, name_mismatch_error, reply};
use crate::call::decode::{self, Body};
use crate::call::query::WriteOptions;
use crate::call::{Lens, ResourceCall};
use crate::types::telemetry;

/// The body of a PUT. It is decoded once it is known which parts of it are as stored.
struct Replacement<'a> {
    call: &'a ResourceCall,
    lens: &'a Lens,
    body: &'a Body,
    validation: FieldValidation,
    /// `None` if the body must be decoded whole.
    sent: Option<Outline>,
}

pub async fn replace(
    registry: &Registry,
    call: &ResourceCall,
    body: &Body,
    warnings: &mut Vec<String>,
) -> Result<Reply, ApiError> {
    let options = WriteOptions::parse(&call.query, "UpdateOptions")?;
    let lens = Lens::of(&call.stored, &call.info.subresource)?;

    // An audit record of the level `Request` needs the whole decoded body.
    let is_reducible = lens.is_whole() && body.is_json() && !telemetry::audits_at(audit::Level::Request);
    let sent = if is_reducible { Outline::of(&body.bytes, call.stored.rules.section) } else { None };
    let replacement = Replacement { call, lens: &lens, body, validation: options.field_validation, sent };

    let field_manager = FieldManager::new(registry, call, &lens, &options.manager);
    let change = Update {
        call,
        lens: &lens,
        dry_run: options.dry_run,
        options: options.to_value("UpdateOptions"),
        admit: true,
        field_manager: &field_manager,
    };

    let earlier_warnings = warnings.len();
    for _ in 0..MAX_ATTEMPTS {
        match change.edit(registry, warnings, &replacement).await {
            Err(error) if call.is_not_found(&error) => warnings.truncate(earlier_warnings),
            changed => return reply(registry, call, &lens, changed?.into_object()).await,
        }

        // An error in the body comes first.
        let (object, empty) = replacement.decode(None, None, warnings)?;
        if lens != Lens::Main || !call.stored.rules.allow_create_on_update {
            return Err(call.not_found());
        }

        let desired = DesiredObject::new(object, empty);
        match Box::pin(create_instead(registry, call, desired, &options, warnings)).await {
            // Created concurrently.
            Err(error) if error.reason() == Reason::AlreadyExists => warnings.truncate(earlier_warnings),
            created => return created,
        }
    }

    let (group, plural) = call.group_and_plural();
    Err(ApiError::stale(group, plural, &call.info.name))
}

impl Replacement<'_> {
    /// An outline of the body that withholds what it has in common with `stored`; `None` if that is nothing.
    fn common_outline(&self, stored: Option<&Outline>) -> Option<Outline> {
        let mut common = self.sent.clone()?;
        common.intersect(stored?);
        if common.is_whole() { None } else { Some(common) }
    }

    /// The sent object, without the parts that it has in common with what `stored` withholds.
    fn decode(
        &self,
        old: Option<&Value>,
        stored: Option<&Outline>,
        warnings: &mut Vec<String>,
    ) -> Result<(Value, EmptyFields), ApiError> {
        let (object, empty) = match self.common_outline(stored) {
            // With any finding the update is repeated with the whole body, which reports it as requested.
            Some(common) => {
                let reduced = self.body.with_bytes(common.reduced().into());
                decode::object(self.call, &reduced, old, FieldValidation::Strict, warnings)?
            }
            None if self.lens.is_whole() => {
                decode::object(self.call, self.body, old, self.validation, warnings)?
            }
            None => {
                let mut scale = decode::untyped(self.body, warnings)?;
                warnings.extend(self.validation.evaluate(decode::prune_scale(&mut scale), "Scale", "v1")?);
                (scale, EmptyFields::default())
            }
        };

        check_name(self.call, &object)?;
        Ok((object, empty))
    }
}

impl Edit for Replacement<'_> {
    fn outline(&self, stored: &Bytes, section: Option<&Section>) -> Option<Outline> {
        // A subresource takes neither part from the body.
        if *self.lens != Lens::Main {
            return Outline::of(stored, section);
        }

        let sent = self.sent.as_ref()?;
        let mut outline = Outline::of(stored, section)?;
        if sent.managed_fields().is_some_and(|list| Some(list) != outline.managed_fields()) {
            outline.include_managed_fields();
        }
        if sent.section() != outline.section() {
            outline.include_section();
        }
        Some(outline)
    }

    fn apply(
        &self,
        old: &Value,
        outline: Option<&Outline>,
        warnings: &mut Vec<String>,
    ) -> Result<DesiredObject, ApiError> {
        let (view, empty) = self.decode(Some(old), outline, warnings)?;
        Ok(DesiredObject::new(self.lens.write_back(view, old)?, empty))
    }
}

fn check_name(call: &ResourceCall, object: &Value) -> Result<(), ApiError> {
    let sent = meta::name(object);
    let requested = &call.info.name;
    if sent.is_empty() {
        return Err(ApiError::bad_request(format!(
            "the name of the object ({requested} based on URL) was undeterminable: name must be provided"
        )));
    }
    if sent != requested {
        return Err(name_mismatch_error(sent, requested));
    }
    Ok(())
}
