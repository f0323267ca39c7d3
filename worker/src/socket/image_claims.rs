//! Passes the claims for images that a run sends to the worker's own socket on to the cluster.

use super::uplink::{Uplink, is_retryable};
use axum::Json;
use axum::http::StatusCode;
use longshore_wire::Code;
use longshore_wire::image::{ImageClaim, ImageClaimReply};

/// It is no part of the API: only the worker's own binary calls it.
pub(crate) const IMAGE_CLAIM_PATH: &str = "/internal/claim-image";

/// A status of 503 tells the caller to ask again.
pub(super) async fn relay(uplink: Uplink, claim: ImageClaim) -> Result<Json<ImageClaimReply>, (StatusCode, String)> {
    match uplink.claim_image(&claim).await {
        Ok(reply) => Ok(Json(reply)),
        // The cluster has yet to be upgraded.
        Err(failure) if failure.code == Code::Unsupported => Ok(Json(ImageClaimReply::default())),
        Err(failure) if failure.code == Code::NotConnected || is_retryable(failure.code) => {
            Err((StatusCode::SERVICE_UNAVAILABLE, failure.message))
        }
        Err(failure) => Err((StatusCode::CONFLICT, failure.message)),
    }
}
