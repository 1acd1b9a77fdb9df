//! Python environments and confinement for delivered code.
