"""The web dashboard that every node serves, and the routes that mainly it uses: time series and a
stream of live counts. The page itself is in `static` and uses only the public API.

`CountsStream` polls the counts only while a browser is connected, and has one `CountsSubscriber`
for each browser. Time series come from the node that responds. Invariant: the page never treats
user text as markup.
"""
