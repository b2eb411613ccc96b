"""/v1/templates: the routes for versioned, parameterized definitions."""
