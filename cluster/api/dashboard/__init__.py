"""The web dashboard that every node serves, and the routes that mainly it uses: time series and a
stream of live counts. The page itself is in `static` and uses only the public API."""
