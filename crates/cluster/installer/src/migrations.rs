//! One-time conversions of the files that earlier releases installed.

/// A unit from before Skiff's blocks has its type in the part that is written once, where it would override `Type=notify`.
pub fn remove_service_type(unit: &str) -> String {
    unit.replace("\nType=exec\n", "\n")
}
