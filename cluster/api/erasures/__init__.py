"""The routes that erase ended jobs and workflows."""
