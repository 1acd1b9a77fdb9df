//! The client's API in a binary without the feature `connectors`. No value of these types can exist.

#![allow(missing_docs, clippy::unused_async, reason = "mirrors the module `provider`")]

use crate::{BrowserSignIn, OidcError, Person, ProviderSettings};

#[derive(Debug)]
pub enum Provider {}

#[derive(Debug)]
pub enum DeviceSignIn {}

impl DeviceSignIn {
    pub fn url(&self) -> &str {
        match *self {}
    }

    pub fn user_code(&self) -> &str {
        match *self {}
    }

    pub fn complete_url(&self) -> Option<&str> {
        match *self {}
    }
}

impl Provider {
    pub fn new(_: &ProviderSettings) -> Result<Self, OidcError> {
        Err(OidcError::NotBuilt)
    }

    pub fn open(_: &ProviderSettings) -> Result<Self, OidcError> {
        Err(OidcError::NotBuilt)
    }

    pub fn check_secret(&self) -> Result<(), OidcError> {
        match *self {}
    }

    pub async fn check_discovery(&self) -> Result<(), OidcError> {
        match *self {}
    }

    pub async fn redeem_loopback_code(&self, _: &str, _: &str, _: &str) -> Result<Person, OidcError> {
        match *self {}
    }

    pub async fn start_device_sign_in(&self) -> Result<DeviceSignIn, OidcError> {
        match *self {}
    }

    pub async fn finish_device_sign_in(&self, _: &DeviceSignIn) -> Result<String, OidcError> {
        match *self {}
    }

    pub async fn verify_device_token(&self, _: &str) -> Result<Person, OidcError> {
        match *self {}
    }

    pub async fn start_browser_sign_in(&self, _: &str) -> Result<(String, BrowserSignIn), OidcError> {
        match *self {}
    }

    pub async fn finish_browser_sign_in(
        &self,
        _: &str,
        _: BrowserSignIn,
        _: &str,
        _: &str,
    ) -> Result<Person, OidcError> {
        match *self {}
    }
}
