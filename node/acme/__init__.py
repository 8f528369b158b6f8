"""A certificate for `acme.domain` from an ACME certificate authority, such as Let's Encrypt."""
