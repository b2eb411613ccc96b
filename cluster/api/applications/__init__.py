"""/v1/apps: the routes for named applications and their deploys."""
