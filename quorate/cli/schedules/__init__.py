"""The subcommands of `quorate schedules`: defining, previewing and operating schedules."""
