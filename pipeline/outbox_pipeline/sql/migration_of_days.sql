-- Create the partitions of today (UTC) and the coming days, whenever this runs.
DO $days$
DECLARE
    day date;
BEGIN
    FOR day IN SELECT (now() AT TIME ZONE 'UTC')::date + ahead FROM generate_series(0, {days}) AS ahead LOOP
        EXECUTE replace(replace(replace({template},
            '<YYYYMMDD>', to_char(day, 'YYYYMMDD')),
            '<day>', to_char(day, 'YYYY-MM-DD')),
            '<next day>', to_char(day + 1, 'YYYY-MM-DD'));
    END LOOP;
END $days$
