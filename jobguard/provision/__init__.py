"""Generate the config folders of a secure cluster: certificates, users and settings."""
