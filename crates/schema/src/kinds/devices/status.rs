//! Validation of a ResourceClaim's status: its consumers, its allocation and the state of its devices.

use serde_json::Value;
use tricorn_meta::json::remove;
use tricorn_meta::names;

use super::{
    bounded_items, request_names, text_of, validate_binding_conditions, validate_opaque, validate_pool, validate_raw_object,
    validate_reference, validate_references, validate_toleration, validate_unique,
};
use crate::kinds::pod::scheduling;
use crate::kinds::{conditions, volume};
use crate::validation::addresses::{parse_cidr, strip_leading_zeros};
use crate::validation::{ErrorList, Field};

const RESERVED_MAX: usize = 256;
const RESULTS_MAX: usize = 32;
/// The configurations of the class and of the claim together.
const CONFIGS_MAX: usize = 64;

/// Validates a status update of a claim.
pub(crate) fn validate_status(object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    let (status, old_status) = (object.get("status"), old_object.get("status"));
    let (reserved, allocation) = (status.get("reservedFor"), status.get("allocation"));
    let consumers = bounded_items(&reserved, RESERVED_MAX, errors);
    consumers.iter().for_each(|consumer| consumer.require_fields(&["resource", "name", "uid"], errors));
    validate_unique(&consumers, |consumer| text_of(&consumer.get("uid")), errors);
    let given = allocated_ids(object);
    let devices: Vec<Field<'_>> = status.get("devices").items().collect();
    devices.iter().for_each(|one| validate_device(one, &given, errors));
    validate_unique(&devices, device_id, errors);
    if !reserved.is_empty() && !allocation.is_set() {
        reserved.forbidden("may not be specified when `allocated` is not set", errors);
    } else if object.at("metadata.deletionTimestamp").is_set() {
        let old = old_status.get("reservedFor");
        if reserved.items().any(|new| !old.items().any(|o| o.value == new.value)) {
            reserved.forbidden("new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set", errors);
        }
    }
    if old_status.get("allocation").is_set() && allocation.is_set() {
        allocation.check_immutable(&old_status.get("allocation"), errors);
    } else if allocation.is_set() {
        validate_allocation(&allocation, &request_names(&object.at("spec.devices")), errors);
    }
}

/// Removes the statuses of the devices that this update deallocates, which the writer need not know about.
pub(crate) fn drop_deallocated_devices(claim: &mut Value, old: &Value) {
    let (before, now) = (allocated_ids(&Field::root(old)), allocated_ids(&Field::root(claim)));
    let Some(devices) = claim.pointer_mut("/status/devices").and_then(Value::as_array_mut) else { return };
    devices.retain(|device| {
        let id = device_id(&Field::root(device));
        !before.contains(&id) || now.contains(&id)
    });
    if devices.is_empty() {
        remove(claim, "status.devices");
    }
}

fn allocated_ids(claim: &Field<'_>) -> Vec<String> {
    claim.at("status.allocation.devices.results").items().map(|result| device_id(&result)).collect()
}

/// Identifies a device, or one share of it.
fn device_id(device: &Field<'_>) -> String {
    let parts = ["driver", "pool", "device", "shareID"].map(|key| text_of(&device.get(key)));
    parts.iter().filter(|part| !part.is_empty()).map(String::as_str).collect::<Vec<_>>().join("/")
}

/// Validates an allocation result.
fn validate_allocation(field: &Field<'_>, known: &[String], errors: &mut ErrorList) {
    for result in bounded_items(&field.at("devices.results"), RESULTS_MAX, errors) {
        validate_reference(&result.get("request"), known, errors);
        validate_device_id(&result, errors);
        validate_binding_conditions(&result, errors);
        result.get("tolerations").items().for_each(|t| validate_toleration(&t, errors));
    }
    for config in bounded_items(&field.at("devices.config"), CONFIGS_MAX, errors) {
        config.get("source").require_one_of(&["FromClaim", "FromClass"], errors);
        validate_references(&config.get("requests"), known, errors);
        validate_opaque(&config, errors);
    }
    if field.get("nodeSelector").is_set() {
        scheduling::validate_node_selector(&field.get("nodeSelector"), errors);
    }
}

/// Validates the driver, pool, name and share id of a device.
fn validate_device_id(field: &Field<'_>, errors: &mut ErrorList) {
    volume::validate_driver_name(&field.get("driver"), errors);
    validate_pool(&field.get("pool"), errors);
    field.get("device").check_format(names::dns1123_label, errors);
    let share = field.get("shareID");
    if share.is_set() {
        validate_uid(&share, errors);
    }
}

fn validate_uid(field: &Field<'_>, errors: &mut ErrorList) {
    let text = field.text();
    let has_form = |(i, b): (usize, u8)| if matches!(i, 8 | 13 | 18 | 23) { b == b'-' } else { b.is_ascii_hexdigit() };
    if text.len() != 36 {
        field.invalid(format!("error validating uid: invalid UUID length: {}", text.len()), errors);
    } else if !text.bytes().enumerate().all(has_form) {
        field.invalid("error validating uid: invalid UUID format", errors);
    } else if text.bytes().any(|b| b.is_ascii_uppercase()) {
        let form = "`xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase hexadecimal characters";
        field.invalid(format!("uid must be in RFC 4122 normalized form, {form}"), errors);
    }
}

const CONDITIONS_MAX: usize = 8;
const ADDRESSES_MAX: usize = 16;
const INTERFACE_MAX_BYTES: usize = 256;
const HARDWARE_MAX_BYTES: usize = 128;

/// Validates the status that a driver reports for a device.
fn validate_device(object: &Field<'_>, given: &[String], errors: &mut ErrorList) {
    validate_device_id(object, errors);
    if !given.contains(&device_id(object)) {
        object.invalid_with_value(device_id(object), "must be an allocated device in the claim", errors);
    }
    object.get("conditions").check_max_items(CONDITIONS_MAX, errors);
    conditions::validate(&object.get("conditions"), errors);
    if object.get("data").is_set() {
        validate_raw_object(&object.get("data"), errors);
    }
    let network = object.get("networkData");
    network.get("interfaceName").check_max_bytes(INTERFACE_MAX_BYTES, errors);
    network.get("hardwareAddress").check_max_bytes(HARDWARE_MAX_BYTES, errors);
    let addresses = bounded_items(&network.get("ips"), ADDRESSES_MAX, errors);
    addresses.iter().for_each(|address| validate_interface_address(address, errors));
    validate_unique(&addresses, text_of, errors);
}

/// Validates an interface address with its prefix length, in canonical form.
fn validate_interface_address(field: &Field<'_>, errors: &mut ErrorList) {
    let text = field.text();
    let loosely = || text.split_once('/').and_then(|(address, bits)| parse_cidr(&format!("{}/{bits}", strip_leading_zeros(address))));
    let Some((address, bits)) = parse_cidr(text).or_else(loosely) else {
        return field.invalid("must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)", errors);
    };
    let plain = address.to_canonical();
    // An IPv4-mapped address has 96 bits before the IPv4 part.
    let bits = if plain == address { bits } else { bits.saturating_sub(96) };
    let canonical = format!("{plain}/{bits}");
    if canonical != text {
        field.invalid(format!("must be in canonical form ({canonical:?})"), errors);
    }
}
