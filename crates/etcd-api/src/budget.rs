//! Memory budgets for requests and responses.
//!
//! Every message has a size limit, but one connection can carry thousands of calls. The budgets bound their total.

mod memory;
mod request;
mod response;

pub(crate) use memory::{MemoryBudget, Reservation, with_guard};
pub(crate) use request::{BudgetedBody, is_client_stream};
pub(crate) use response::{ResponseBudgets, ResponseGuard, guard_body, reserved_response};
