// The search reads a leading hyphen as "exclude this word", so a flag such as --grace-seconds would
// find nothing. Remove the two hyphens before the search reads the query.
document.querySelector(".md-search__input")?.addEventListener("input", ({ target }) => {
  const query = target.value.replace(/(^|\s)--(?=\w)/g, "$1");
  if (query !== target.value) target.value = query;
});
