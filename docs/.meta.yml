# In the search, the manual comes before the changelog and the pages for contributors.
search:
  boost: 3.0
