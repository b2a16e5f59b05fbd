//! Values that an application attaches to its node, by type.

use std::any::{TypeId, type_name};
use std::collections::BTreeMap;
use std::fmt;
use std::fmt::{Debug, Formatter};

use quorate_rt::nonpoison::Mutex;

use crate::base::{BoxAny, OptionalSend};

/// A collection with at most one value of each type.
#[derive(Default)]
pub struct Extensions {
    values: Mutex<BTreeMap<TypeId, BoxAny>>,
}

impl Extensions {
    /// Returns a clone of the value of type `T`. If there is none, inserts the default first.
    pub fn get<T>(&self) -> T
    where
        T: OptionalSend + Clone + Default + 'static,
    {
        if let Some(value) = self.find::<T>() {
            return value;
        }
        // Created outside the lock, since `default` may use these extensions.
        let default = T::default();
        let mut values = self.values.lock();
        let value = values.entry(TypeId::of::<T>()).or_insert_with(|| Box::new(default.clone()));
        value.downcast_ref::<T>().cloned().unwrap_or(default)
    }

    /// Whether there is a value of type `T`.
    pub fn contains<T: 'static>(&self) -> bool {
        self.values.lock().contains_key(&TypeId::of::<T>())
    }

    /// Removes and returns the value of type `T`.
    pub fn remove<T: 'static>(&self) -> Option<T> {
        let value = self.values.lock().remove(&TypeId::of::<T>())?;
        let value = value.downcast::<T>();
        debug_assert!(value.is_ok(), "the value kept for {} is of another type", type_name::<T>());
        value.ok().map(|value| *value)
    }

    fn find<T: Clone + 'static>(&self) -> Option<T> {
        self.values.lock().get(&TypeId::of::<T>()).and_then(|value| value.downcast_ref::<T>()).cloned()
    }
}

impl Debug for Extensions {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Extensions").field("count", &self.values.lock().len()).finish()
    }
}
