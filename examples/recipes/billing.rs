//! Stands in for the database and the payment provider of the recipe `payment`.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use tokio::sync::Mutex;

#[derive(Clone, Default)]
pub(crate) struct Billing {
    pub(crate) invoices: Arc<Mutex<HashMap<u64, Invoice>>>,
    pub(crate) provider: Arc<Mutex<Provider>>,
}

#[derive(Clone, Copy)]
pub(crate) struct Invoice {
    pub(crate) is_paid: bool,
    /// Stands in for a random UUID, which is created with the invoice.
    pub(crate) idempotency_key: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum ChargeError {
    Declined,
    Unknown,
}

impl Billing {
    pub(crate) async fn load_invoice(&self, id: u64) -> Result<Invoice, ChargeError> {
        let new_invoice = Invoice {
            is_paid: false,
            idempotency_key: new_key(),
        };
        Ok(*self.invoices.lock().await.entry(id).or_insert(new_invoice))
    }

    pub(crate) async fn charge_and_record(&self, id: u64, key: u64) -> Result<(), ChargeError> {
        let outcome = self.provider.lock().await.charge(key);

        let mut invoices = self.invoices.lock().await;
        let invoice = invoices.get_mut(&id).ok_or(ChargeError::Unknown)?;
        match outcome {
            Ok(()) => invoice.is_paid = true,
            // Replace the key, or the provider would repeat this decline for another card. Replace
            // only that key: in a real database, this write can arrive after a newer key has paid.
            Err(ChargeError::Declined) if invoice.idempotency_key == key => {
                invoice.idempotency_key = new_key();
            }
            Err(_) => {}
        }
        outcome
    }
}

fn new_key() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Charges once for each idempotency key, and then repeats the outcome.
#[derive(Default)]
pub(crate) struct Provider {
    pub(crate) outcomes: HashMap<u64, Result<(), ChargeError>>,
    pub(crate) payments: u32,
    pub(crate) declines_cards: bool,
    pub(crate) loses_replies: bool,
}

impl Provider {
    fn charge(&mut self, key: u64) -> Result<(), ChargeError> {
        let outcome = *self.outcomes.entry(key).or_insert_with(|| {
            if self.declines_cards {
                return Err(ChargeError::Declined);
            }
            self.payments += 1;
            Ok(())
        });

        if self.loses_replies {
            return Err(ChargeError::Unknown);
        }
        outcome
    }
}
