-- Return the latest entries of the journal about events that were forgotten on request.
SELECT at, by, detail FROM {journal} WHERE action = 'forgotten' ORDER BY at DESC LIMIT 5
